#!/usr/bin/env bash
# An endurance test: runs three unequal members under a steady load, with rollbacks, CA rotations and
# backups, and plots their memory, disk space, open files and threads. No member is ever restarted,
# so that a leak has time to show. The script fails if any request fails or any process exits.
#
# Usage: benches/endurance.sh RAFT_KV BENCHMARK DIR [MINUTES]
#
# BENCHMARK is etcd's load generator; README.md explains how to build it. The script writes
# endurance.svg, its samples and the logs to the new directory DIR, and runs for 60 minutes by default.
# It requires root, gnuplot, and the blkio controller of cgroup v1.
set -euo pipefail

if [ $# != 3 ] && [ $# != 4 ]; then
    echo "usage: $0 RAFT_KV BENCHMARK DIR [MINUTES]" >&2
    exit 2
fi
raft_kv=$(realpath -e "$1")
benchmark=$(realpath -e "$2")
minutes=${4:-60}
gnuplot --version >/dev/null
mkdir "$3"
cd "$3"

readonly MEMBERS=(small medium large)
declare -rA VOLUME_SIZE=([small]=4G [medium]=8G [large]=20G)
declare -rA MEMORY_LIMIT=([small]=256MiB [medium]=1GiB [large]=4GiB)
# A limit of 0 means that the volume is not throttled.
declare -rA WRITE_MIB_PER_SECOND=([small]=25 [medium]=125 [large]=0)
readonly THROTTLE=/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device

readonly KEYS=100000 VALUE_BYTES=1024
readonly PUTS_PER_SECOND=500 GETS_PER_SECOND=200
readonly SAMPLE_INTERVAL_SECONDS=10

# Each member has its own loopback address, so the ports do not collide with those of other servers.
subnet=127.$((RANDOM % 254 + 1)).$((RANDOM % 256))
declare -rA HOST=([small]=$subnet.1 [medium]=$subnet.2 [large]=$subnet.3)
readonly CLIENT_PORT=22379 PEER_PORT=22380
peer_addresses=$(printf "%s:$PEER_PORT\n" "${HOST[@]}" | paste -s -d ,)
client_urls=$(printf "https://%s:$CLIENT_PORT\n" "${HOST[@]}" | paste -s -d ,)

# The processes that must run until the end, by name.
declare -A daemons=()

clean_up() {
    local pid member
    for pid in $(jobs -p); do
        kill -KILL "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    for member in "${MEMBERS[@]}"; do
        if mountpoint --quiet "$member"; then
            echo "$(mountpoint --fs-devno "$member") 0" >$THROTTLE
            umount --lazy "$member"
        fi
    done
    rm -rf ./*.img archive backup.rkb
}
trap clean_up EXIT

fail() {
    echo "error: $*; the logs are in $PWD" >&2
    exit 1
}
trap 'fail "the command on line $LINENO failed"' ERR

# Starts a process that must run until the end. The arguments are its name and its command.
start_daemon() {
    "${@:2}" >"$1.log" 2>&1 &
    daemons[$1]=$!
}

start_member() {
    local member=$1
    truncate --size "${VOLUME_SIZE[$member]}" "$member.img"
    mkfs.ext4 -q "$member.img"
    mkdir "$member"
    mount -o loop,discard "$member.img" "$member"
    echo "$(mountpoint --fs-devno "$member") $((WRITE_MIB_PER_SECOND[$member] << 20))" >$THROTTLE

    start_daemon "$member" "$raft_kv" start --name "$member" --data-dir "$member/data" \
        --memory "${MEMORY_LIMIT[$member]}" --join "$peer_addresses" --token-file token \
        --listen-addr "${HOST[$member]}:$PEER_PORT" --etcd-addr "${HOST[$member]}:$CLIENT_PORT"
}

# Runs a raft-kv command as an administrator.
admin() {
    "$raft_kv" "$@" --data-dir large/data --timeout 2m
}

# Appends a line to each member's file of samples at regular intervals.
sample_resources() {
    local member pid memory_kib disk_kib files threads
    while true; do
        for member in "${MEMBERS[@]}"; do
            pid=${daemons[$member]}
            memory_kib=$(awk '$1 == "VmRSS:" { print $2 }' "/proc/$pid/status")
            threads=$(awk '$1 == "Threads:" { print $2 }' "/proc/$pid/status")
            disk_kib=$(df --output=used --block-size=1K "$member" | tail -n 1)
            files=(/proc/"$pid"/fd/*)
            echo "$SECONDS $memory_kib $disk_kib ${#files[@]} $threads" >>"$member.samples"
        done
        sleep $SAMPLE_INTERVAL_SECONDS
    done
}

# Starts a minute of requests on new connections. The arguments are the subcommand of `benchmark`,
# the number of requests per second, and further options.
start_load() {
    "$benchmark" "$1" --rate "$2" --total $((60 * $2)) "${@:3}" --conns 8 --clients 32 \
        --endpoints "$client_urls" --cacert load/cacert.pem --cert load/cert.pem --key load/key.pem \
        >"$1.report" 2>/dev/null &
}

# Waits for the load with the given subcommand and process ID.
finish_load() {
    # The tool exits successfully even if requests have failed, so its report is checked as well.
    if ! wait "$2" || grep --quiet 'Error distribution' "$1.report"; then
        fail "some requests of \`benchmark $1\` failed"
    fi
    cat "$1.report" >>load.log
}

# Creates things that never come back: keys that expire with their lease, an object and a client.
churn() {
    local round=$1 lease=$((1000 + $1)) batch
    admin lease grant 30s --id $lease
    for batch in {1..10}; do
        printf '\n%s\n\n\n' "$(printf "put jobs/$round/$batch/%s queued --lease $lease\n" {1..100})" |
            admin txn
    done

    echo "replicas: $round" | admin state create service "web-$round" --spec -
    admin state rm service "web-$round"

    admin cert issue "visitor-$round" --out visitor --force
    admin node rm "visitor-$round"
}

# Performs one of an operator's tasks, so that each of them is repeated every four rounds.
operate() {
    case $(($1 % 4)) in
    0) admin backup create backup.rkb --key-file backup.key --force ;;
    1) admin ca rotate --yes ;;
    2) admin rollback to 1m --all --yes ;;
    3) admin move-leader ;;
    esac
}

plot() {
    gnuplot <<END
set terminal svg size 900,620 font "sans-serif,13" background "white"
set output "endurance.svg"
set multiplot layout 2,2
set grid
set border 3
set tics nomirror
set key bottom right horizontal samplen 1
set xlabel "Minutes"
set autoscale xfix
set yrange [0:*]
members = "${MEMBERS[*]}"
array titles = ["Resident memory (MiB)", "Disk space (MiB)", "Open files", "Threads"]
array divisors = [1024, 1024, 1, 1]
do for [i = 1:4] {
    set title titles[i]
    plot for [member in members] member.".samples" \
        using (\$1 / 60):(column(i + 1) / divisors[i]) with lines linewidth 1.5 title member
}
unset multiplot
END
}

"$raft_kv" token generate --out token
"$raft_kv" backup key backup.key
for member in "${MEMBERS[@]}"; do
    start_member "$member"
done
until [ "$(admin member ls 2>/dev/null | grep --count ' voter ')" = 2 ]; do
    ((SECONDS < 120)) || fail "the cluster did not form"
    sleep 1
done

admin cert issue load --out load >/dev/null
as_client=(--cert-dir load --endpoints "$peer_addresses")
start_daemon renewer "$raft_kv" cert renew --watch "${as_client[@]}"
start_daemon watcher "$raft_kv" watch --prefix jobs/ "${as_client[@]}"
start_daemon archiver "$raft_kv" backup archive archive --full-every 10m --keep 20m \
    --key-file backup.key --data-dir large/data

SECONDS=0
start_daemon sampler sample_resources
for ((round = 0; SECONDS < 60 * minutes; round++)); do
    start_load put $PUTS_PER_SECOND --key-space-size $KEYS --val-size $VALUE_BYTES
    puts=$!
    start_load range $GETS_PER_SECOND jobs/ --prefix --limit 10
    gets=$!

    churn $round >/dev/null 2>>operator.log
    operate $round >>operator.log 2>&1

    finish_load put $puts
    finish_load range $gets
    for name in "${!daemons[@]}"; do
        kill -0 "${daemons[$name]}" || fail "the process '$name' has exited"
    done
    plot
    echo "round $round ended after $SECONDS s"
done

admin status --verbose
"$raft_kv" backup verify backup.rkb --key-file backup.key
