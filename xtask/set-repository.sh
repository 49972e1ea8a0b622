#!/usr/bin/env bash
# Replaces the placeholders for the project's public address. Run it once, before the first release.
# It needs Go and protoc, because the generated Go code contains the name of its module.
#
# Usage: xtask/set-repository.sh github.com/OWNER/NAME
set -euo pipefail
cd "$(dirname "$0")/.."

repository=${1:-}
if ! [[ $repository =~ ^github\.com/[A-Za-z0-9-]+/[A-Za-z0-9._-]+$ ]]; then
    echo "usage: $0 github.com/OWNER/NAME" >&2
    exit 2
fi
if grep --quiet '^repository = ' Cargo.toml; then
    echo "$0: Cargo.toml already names a repository" >&2
    exit 1
fi
for program in go protoc; do
    command -v "$program" >/dev/null || { echo "$0: install $program first" >&2; exit 1; }
done

# Go finds a module by its repository, followed by its directory in that repository.
placeholder='raft-kv\.example/raftkv'
git grep --files-with-matches -z "$placeholder" -- ':!*.pb.go' |
    xargs --null sed --in-place "s#$placeholder#$repository/raft-kv-server/go#g"
raft-kv-server/go/generate.sh
# The new name changes the order of the imports.
gofmt -w raft-kv-server/go

sed --in-place "/^license = /a repository = \"https://$repository\"" Cargo.toml
git grep --files-with-matches -z '^readme.workspace = true' -- '*/Cargo.toml' |
    xargs --null sed --in-place '/^license.workspace = true/a repository.workspace = true'

echo "Done. Review the changes with \`git diff\`, and commit them."
