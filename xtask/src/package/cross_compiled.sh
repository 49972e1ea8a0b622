#!/usr/bin/env bash
# Checks the cross-compiled packages in the current directory.
# Usage: cross_compiled.sh DEBIAN_ARCHITECTURE CPU, for example: arm64 aarch64
set -euxo pipefail
architecture=$1 cpu=$2

sha256sum --check "SHA256SUMS-$architecture"
test "$(dpkg-deb --field ./*.deb Architecture)" = "$architecture"
test "$(rpm --query --queryformat '%{ARCH}' --package ./*.rpm)" = "$cpu"

mkdir archive deb image root
tar --extract --file ./*-linux-"$architecture".tar.gz --directory archive --strip-components=1
dpkg-deb --extract ./*.deb deb
tar --extract --file ./*-image-"$architecture".tar --directory image
grep --quiet "\"architecture\":\"$architecture\"" image/index.json
layer=$(grep --only-matching --perl-regexp '"Layers":\["\K[^"]+' image/manifest.json | uniq)
tar --extract --file "image/$layer" --directory root

# The emulator takes the loader and the libraries from the image, so the image must be complete.
for program in archive/raft-kv deb/usr/bin/raft-kv root/usr/bin/raft-kv; do
    "qemu-$cpu" -L root "$program" --version
done
