#!/bin/sh
# Generates the package raftkvpb. It needs protoc.
set -eu
cd "$(dirname "$0")"
protoc --proto_path="${PROTO_DIR:-../../crates/grpc/proto}" \
    --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" --go_out=module=raft-kv:. \
    --plugin=protoc-gen-go-grpc="$(go tool -n protoc-gen-go-grpc)" --go-grpc_out=module=raft-kv:. \
    orchestration.proto worker.proto
