#!/usr/bin/env bash
# Runs a cluster whose members have different architectures, and checks that they agree on
# everything that crosses the network or is stored in a file.
#
# Usage: mixed-architectures.sh NATIVE_BINARY EMULATOR [ARGUMENT...] FOREIGN_BINARY
# It needs root, because it runs in a network namespace of its own.
set -euo pipefail

if [ -z "${IN_NAMESPACE:-}" ]; then
    IN_NAMESPACE=1 exec unshare --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
ip link set lo up
unset "${!RAFT_KV_@}"

native=("$(realpath "$1")")
foreign=("${@:2}")
work=$(mktemp -d)
cd "$work"

finish() {
    local status=$?
    [ "$status" = 0 ] || tail -n 20 ./*.log >&2
    rm -rf "$work"
}
# The members are killed along with the namespace when this script exits.
trap finish EXIT

step() { echo "-- $*" >&2; }

# Runs a command of the native binary against the member $1.
on() { "${native[@]}" --data-dir "$1" --endpoints "127.0.0.${1#m}:2380" --timeout 60s "${@:2}"; }

# Retries a command for two minutes.
eventually() {
    for _ in $(seq 240); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    "$@"
}

# start NAME native|foreign [OPTION...]: the member mN listens on 127.0.0.N.
start() {
    local name=$1 host=127.0.0.${1#m}
    local -n program=$2
    # Emulation is slow, so the election timeout is longer than usual.
    "${program[@]}" start --name "$name" --data-dir "$name" --listen-addr "$host:2380" \
        --etcd-addr "$host:2379" --election-timeout 5s "${@:3}" >"$name.log" 2>&1 &
    eventually "${native[@]}" ready --data-dir "$name"
}

# join NAME native|foreign: adds a voter, which receives a snapshot from the leader.
join() {
    start "$1" "$2" --join 127.0.0.1:2380 --token-file token
    eventually grep --quiet 'installed a snapshot' "$1.log"
    eventually has_no_learner
}

has_no_learner() { on m1 member ls >members && ! grep --quiet learner members; }

write_keys() {
    for number in $(seq 20); do
        on "$1" put "$2/$number" "$(head -c 3000 /dev/urandom | base64 --wrap 0)" >/dev/null
    done
}

# Prints the member's hash of all keys and their history.
hash_of() {
    curl --silent --show-error --fail --noproxy '*' --data '{}' \
        --cacert admin/cacert.pem --cert admin/cert.pem --key admin/key.pem \
        "https://127.0.0.${1#m}:2379/v3/maintenance/hashkv" | grep --only-matching '"hash":[0-9]*'
}

hashes_agree() {
    local first second third
    first=$(hash_of m1) && second=$(hash_of m2) && third=$(hash_of m3) &&
        [ "$first" = "$second" ] && [ "$first" = "$third" ]
}

step "the foreign binary starts with pages of 16 KiB and 64 KiB"
for bytes in 16384 65536; do
    QEMU_PAGESIZE=$bytes "${foreign[@]}" --version
done

step "a snapshot from a native member to a foreign member"
start m1 native
on m1 token create manager --out token
write_keys m1 first
join m2 foreign

step "a snapshot from a foreign member to a native member"
on m1 move-leader m2
write_keys m2 second
join m3 native

step "a rollback"
on m2 get '' --prefix >before
on m2 rollback point create point
write_keys m3 first
on m1 del second/ --prefix
on m2 rollback to point --all --yes
on m3 get '' --prefix | cmp - before

step "a CA rotation"
on m2 ca rotate
write_keys m1 third

step "the hashes of all members"
on m1 cert issue admin --admin --out admin
eventually hashes_agree

# restore_on MEMBER native|foreign NEW_MEMBER: restores a backup of MEMBER's files.
restore_on() {
    local -n restoring=$2
    on "$1" backup create "$1.backup"
    "${restoring[@]}" backup restore "$1.backup" --data-dir "$3"
    start "$3" "$2"
    on "$3" get '' --prefix | cmp - expected
}

step "each architecture restores a backup of the other"
on m1 get '' --prefix >expected
restore_on m1 foreign m4
restore_on m2 native m5
