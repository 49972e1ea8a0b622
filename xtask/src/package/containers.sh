#!/bin/bash
# Runs both tags of the image with containerd and runc, always with a read-only root file system.
# `check.rs` starts it in namespaces of its own, with which all its processes end.
#   containers.sh IMAGE_FILE EMPTY_DIRECTORY
set -euo pipefail
archive=$1
cd "$2"
trap 'echo "line $LINENO failed" >&2; tail -n 20 ./*.log >&2' ERR
set -o errtrace

ip link set lo up
mount -t tmpfs none /run
echo 'version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >containerd.toml
containerd --config containerd.toml --root "$PWD/containerd" 2>containerd.log &

eventually() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>last.log; then return; fi
        sleep 0.2
    done
    return 1
}
export CONTAINERD_SNAPSHOTTER=native
eventually ctr version
ctr images import "$archive"
etcd_tag=$(ctr images ls --quiet | grep -e '-etcd$')
own_tag=${etcd_tag%-etcd}

# new_volume OWNER MODE
new_volume() {
    rm -rf volume
    install --directory --owner="${1%:*}" --group="${1#*:}" --mode="$2" volume
    install --directory --mode=0700 volume/lost+found
}

# container MOUNT_POINT ARGUMENTS_OF_CTR_RUN...
container() {
    ctr run --rm --read-only --net-host --cgroup '' \
        --mount "type=bind,src=$PWD/volume,dst=$1,options=rbind:rw" "${@:2}" >member.log 2>&1
}

inside() { ctr tasks exec --exec-id "$RANDOM" member "$@"; }

# Takes the arguments of `container`. The member must stop cleanly, and keep its data.
serves() {
    for round in first second; do
        container "$@" &
        eventually inside raft-kv status
        if [ $round = first ]; then inside raft-kv put greeting hello; fi
        inside raft-kv get greeting | grep hello
        ctr tasks kill member
        wait $!
    done
}

urls=(--listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://127.0.0.1:2379)
variables=(--env ETCD_NAME=one --env ETCD_DATA_DIR=/data --env ETCD_INITIAL_CLUSTER=one=http://localhost:2380)

echo "-- its own command and user, on an emptyDir"
new_volume 0:0 0777
serves /var/lib/raft-kv --env RAFT_KV_LISTEN_ADDR=127.0.0.1:2380 "$own_tag" member

echo "-- etcd's command and its own user, on a volume of root with fsGroup"
new_volume 0:65532 2775
serves /var/lib/raft-kv "$own_tag" member /usr/local/bin/etcd --data-dir=/var/lib/raft-kv "${urls[@]}"

echo "-- etcd's command as root, on a volume of another user"
new_volume 1001:1001 0755
serves /var/lib/etcd "$etcd_tag" member etcd --data-dir=/var/lib/etcd "${urls[@]}"

echo "-- only etcd's variables"
new_volume 0:0 0700
serves /data "${variables[@]}" "$etcd_tag" member

echo "-- etcd's variables with the wrong tag"
new_volume 0:0 0777
if container /var/lib/raft-kv "${variables[@]}" "$own_tag" member; then false; fi
grep ETCD_ member.log
