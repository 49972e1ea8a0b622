#!/bin/bash
# Makes RELEASE.tar.gz beside this script, with two data directories of one member of etcd: `ran` was stopped after a
# health check and a compaction, and `restored` has never run. Run it in a network namespace of its own:
#   unshare --net create.sh DIRECTORY_WITH_ETCD_AND_ITS_TOOLS
set -euo pipefail
PATH=$(realpath "$1"):$PATH
release=$(etcd --version | sed -n 's/^etcd Version: \([0-9]*\.[0-9]*\).*/\1/p')
archive=$(dirname "$(realpath "$0")")/$release.tar.gz
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; rm -r "$work"' EXIT
cd "$work"
ip link set lo up

v2=()
[[ $release > 3.5 ]] || v2=(--enable-v2)
etcd --data-dir ran "${v2[@]}" 2>log &
until etcdctl put colour red; do sleep 1; done

etcdctl user add root:secret
lease=$(etcdctl lease grant 3600 | cut -d ' ' -f 2)
etcdctl put leased key --lease "$lease"
etcdctl put colour green
[ ${#v2[@]} = 0 ] || curl --fail -X PUT -d value=old http://127.0.0.1:2379/v2/keys/legacy
etcdctl compaction 3
curl --fail http://127.0.0.1:2379/health
sleep 1
etcdctl snapshot save etcd.db
kill %1
wait || true

tool=etcdutl
[ "$release" != 3.4 ] || tool=etcdctl
$tool snapshot restore etcd.db --data-dir restored

# Each file of the log is filled with zeros up to 64 MB.
rm -f ran/member/wal/*.tmp restored/member/wal/*.tmp
mkdir sparse
cp -a --sparse=always ran restored sparse
tar --sparse --owner=0 --group=0 -czf "$archive" -C sparse ran restored
