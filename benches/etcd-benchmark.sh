#!/usr/bin/env bash
# Compares etcd with raft-kv using etcd's own load generator, so that the result does not depend on
# any of our benchmark code. Both servers are started with exactly the same options.
#
# Usage: benches/etcd-benchmark.sh RAFT_KV ETCD BENCHMARK DIR
#
# The first three arguments are the paths of the programs; README.md explains how to build them.
# The members keep their data in a temporary directory below DIR, which should be on a real disk.
set -euo pipefail

if [ $# != 4 ]; then
    echo "usage: $0 RAFT_KV ETCD BENCHMARK DIR" >&2
    exit 2
fi
raft_kv=$(realpath -e "$1")
etcd=$(realpath -e "$2")
benchmark=$(realpath -e "$3")
dir=$(mktemp -d "$(realpath -e "$4")/etcd-benchmark-XXXXXX")

readonly ROUNDS=3
readonly REQUESTS=100000
readonly VALUE_BYTES=256
readonly START_TIMEOUT_SECONDS=60

# Each member has its own loopback address, so the ports do not collide with those of other servers.
subnet=127.$((RANDOM % 254 + 1)).$((RANDOM % 256))
hosts=("$subnet.1" "$subnet.2" "$subnet.3")
readonly CLIENT_PORT=22379 PEER_PORT=22380
pids=()

stop_cluster() {
    for pid in "${pids[@]}"; do
        kill -KILL "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    pids=()
    rm -rf "$dir/data"
}
trap 'stop_cluster; rm -rf "$dir"' EXIT
cd "$dir"

# Creates a CA, and one certificate that serves for members and clients alike.
create_certificates() {
    local new_certificate=(openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256)

    "${new_certificate[@]}" -subj /CN=ca -keyout ca-key.pem -out ca.pem
    "${new_certificate[@]}" -subj /CN=benchmark -keyout key.pem -out cert.pem \
        -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:127.0.0.1$(printf ',IP:%s' "${hosts[@]}")"
}

# Sends an HTTP request to a member. The arguments are the host, the path, and options for curl.
request() {
    curl --silent --show-error --fail --output /dev/null --noproxy '*' \
        --cacert ca.pem --cert cert.pem --key key.pem "https://$1:$CLIENT_PORT$2" "${@:3}"
}

# Starts three members with the given command, and waits until all of them are healthy.
start_cluster() {
    local cluster=""
    for host in "${hosts[@]}"; do
        cluster+="${cluster:+,}$host=https://$host:$PEER_PORT"
    done

    for host in "${hosts[@]}"; do
        local client_url=https://$host:$CLIENT_PORT peer_url=https://$host:$PEER_PORT
        "$@" --name "$host" --data-dir "data/$host" --initial-cluster "$cluster" \
            --listen-client-urls "$client_url" --advertise-client-urls "$client_url" \
            --listen-peer-urls "$peer_url" --initial-advertise-peer-urls "$peer_url" \
            --client-cert-auth --trusted-ca-file ca.pem --cert-file cert.pem --key-file key.pem \
            --peer-client-cert-auth --peer-trusted-ca-file ca.pem \
            --peer-cert-file cert.pem --peer-key-file key.pem \
            --log-level warn >"$host.log" 2>&1 &
        pids+=($!)
    done

    for host in "${hosts[@]}"; do
        if ! request "$host" /health --no-show-error \
            --retry "$START_TIMEOUT_SECONDS" --retry-delay 1 --retry-all-errors; then
            echo "the member $host did not become healthy; its log follows" >&2
            cat "$host.log" >&2
            exit 1
        fi
    done
}

# Runs a subcommand of `benchmark`, and prints its throughput and latency on one line.
measure() {
    local endpoints
    endpoints=$(printf "https://%s:$CLIENT_PORT," "${hosts[@]}")

    # The tool exits successfully even if requests have failed, so its report is checked as well.
    if ! "$benchmark" --endpoints "${endpoints%,}" --cacert ca.pem --cert cert.pem --key key.pem \
        --conns 16 --clients 256 "$@" --total "$REQUESTS" >report 2>progress ||
        grep --quiet 'Error distribution' report; then
        echo "benchmark $* failed; its output follows" >&2
        cat report progress >&2
        exit 1
    fi

    awk '$1 == "Requests/sec:" { rate = $2 }
         $1 == "99%" { p99 = $3 * 1000 }
         END { printf "%.0f requests/s, p99 %.1f ms\n", rate, p99 }' report
}

# Measures puts, and then linearizable gets, on a new cluster.
measure_server() {
    local label=$1
    shift
    start_cluster "$@"

    printf '%s, puts: ' "$label"
    measure put --val-size "$VALUE_BYTES" --sequential-keys --key-space-size "$REQUESTS"

    # `range` reads a single key, but the keys that `put` has written are binary, so they cannot
    # be named on a command line.
    local key value
    key=$(printf greeting | base64)
    value=$(head --bytes "$VALUE_BYTES" /dev/urandom | base64 --wrap 0)
    request "${hosts[0]}" /v3/kv/put --data "{\"key\": \"$key\", \"value\": \"$value\"}"

    printf '%s, gets: ' "$label"
    measure range greeting --consistency l

    stop_cluster
}

create_certificates 2>openssl.log || { cat openssl.log >&2 && exit 1; }
for round in $(seq "$ROUNDS"); do
    measure_server "round $round, etcd" "$etcd"
    measure_server "round $round, raft-kv" "$raft_kv" etcd
done
