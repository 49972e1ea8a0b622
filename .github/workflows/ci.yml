name: CI
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The faults need root, namespaces and loop devices.
    container:
      image: rust:bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .ci/run
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: cargo xtask test
  # The project's tests need Linux. This job checks what a developer does on a laptop: it builds the
  # product, and starts a member that serves a write and a read.
  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - name: Install protoc 3.21, because raft-proto rejects later versions
        run: |
          gh release download v21.12 --repo protocolbuffers/protobuf --pattern protoc-21.12-osx-aarch_64.zip --dir "$RUNNER_TEMP"
          unzip -d "$RUNNER_TEMP/protoc" "$RUNNER_TEMP/protoc-21.12-osx-aarch_64.zip"
          echo "PROTOC=$RUNNER_TEMP/protoc/bin/protoc" >> "$GITHUB_ENV"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: cargo build --locked
      - run: |
          export PATH="$PWD/target/debug:$PATH" RAFT_KV_DATA_DIR="$RUNNER_TEMP/member"
          raft-kv start --listen-addr 127.0.0.1:2380 &
          member=$!
          trap 'kill "$member"' EXIT
          for _ in $(seq 60); do raft-kv ready && break; sleep 1; done
          raft-kv put greeting hello
          raft-kv get greeting | grep hello
  oldest-rust:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: cargo xtask setup && eval "$(cargo xtask env)" && cargo check --locked
  advisories:
    runs-on: ubuntu-latest
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: cargo xtask test --all --only advisories
  # Compares the public API with the latest release on crates.io, once there is one.
  semver:
    runs-on: ubuntu-latest
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: |
          (cd / && cargo info --quiet --registry crates-io raft-kv) || exit 0
          cargo install --locked cargo-semver-checks
          cargo xtask setup && eval "$(cargo xtask env)"
          # The feature `serving` is not part of the public API.
          cargo semver-checks --package raft-kv --package raft-kv-worker --default-features
