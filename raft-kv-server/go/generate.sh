#!/bin/sh
# Generates the package raftkvpb, into this module or into the directory $1. It needs protoc.
set -eu
out=$(realpath "${1:-$(dirname "$0")}")
cd "$(dirname "$0")"
module=$(go list -m)
protoc --proto_path=../crates/grpc/proto \
    --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out="module=$module:$out" \
    --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out="module=$module:$out" \
    raftkv/v1/certificates.proto raftkv/v1/orchestration.proto raftkv/v1/worker.proto
# The release of protoc makes no difference to the code.
sed -i '/^\/\/.* protoc  *v[0-9]/d;/^\/\/ \tprotoc  *v[0-9]/d' "$out"/raftkvpb/*.go
