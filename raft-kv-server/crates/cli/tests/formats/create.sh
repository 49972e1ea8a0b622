#!/bin/bash
# Creates the fixture of a release: a data directory, a backup and an archive, and what they must contain.
# Its keys belong to a cluster that exists nowhere else. Needs curl and jq.
#
#     create.sh RAFT_KV VERSION
set -euo pipefail

program=$(realpath "$1")
fixture=$(realpath "$(dirname "$0")")/$2.tar.gz
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; rm -r "$work"' EXIT
cd "$work"
export RAFT_KV_DATA_DIR=data

rk() { "$program" "$@"; }
expect() { echo "$1 => $2" >>expected; }
await() { timeout 60 bash -c "until $1; do sleep 0.2; done"; }
call() { curl -fsS --cacert admin/cacert.pem --cert admin/cert.pem --key admin/key.pem "$url/v3/$1" -d "$2"; }

"$program" start --name old --listen-addr 127.0.0.1:23800 --etcd-addr 127.0.0.1:0 --json >started &
await "test -s started"
url=$(jq -r .etcd_url started)
rk cert issue operator --admin --out admin
expect "node ls" operator
rk put app/changed before
rk rollback point create first
rk backup key backup.key

# From here on, changes reach the incremental files of the archive.
"$program" backup archive archive --key-file backup.key --every 1s --json >archived &
await "grep -q backup archived"
rk put app/changed after
expect "get app/changed" after
rk put app/large "$(seq 1000)"
expect "get app/large" 1000
lease=$(rk lease grant 1000000000 --json | jq -r .id)
rk put app/leased held --lease "$lease"
expect "get app/leased" held
expect "lease ls" "$lease"
echo "image: web" | rk state create service web --id web --spec - --label tier=front
expect "state show service web" front
echo "hunter2" | rk state create secret password --spec -
expect "state ls secret" password
call raftkv/task/create '{"task": {"id": "web-1", "service": "web", "slot": 1, "desired": "TASK_STATE_RUNNING"}}'
expect "task ls --service web" web-1
call auth/user/add '{"name": "alice", "password": "secret"}'
expect "token create client --user alice" ""
rk quota history --revisions 777
expect "quota history" 777
rk token create worker --label rack --expires never >/dev/null
expect "token ls" rack
last=$(rk put app/last done --json | jq .revision)
expect "get app/last" done
await "grep -q '\"archived\":$last' archived"
rk backup create backup --key-file backup.key

# After the crash, only the log has this write.
rk put app/unflushed logged
jobs -p | xargs kill -9
wait
tar --sparse --owner=0 --group=0 -czf "$fixture" data backup archive backup.key expected
