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
      - run: git config --global safe.directory "$PWD" && rustup component add rustfmt clippy
      - run: .ci/run
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global safe.directory "$PWD" && rustup component add rustfmt clippy
      - run: cargo xtask test
  # The project's tests need Linux. This job checks what a developer does on a laptop: it builds the
  # product, and starts a member that serves a write and a read.
  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: cargo build --locked
      - run: |
          export PATH="$PWD/target/debug:$PATH" RAFT_KV_DATA_DIR="$RUNNER_TEMP/member"
          raft-kv start --listen-addr 127.0.0.1:2380 &
          trap "kill $!" EXIT
          for attempt in $(seq 60); do raft-kv ready && break; sleep 1; done
          raft-kv put greeting hello
          raft-kv get greeting | grep hello
  oldest-rust:
    runs-on: ubuntu-latest
    container: rust:1.89-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask setup && eval "$(cargo xtask env)" && cargo check --locked
