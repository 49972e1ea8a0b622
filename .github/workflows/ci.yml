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
  oldest-rust:
    runs-on: ubuntu-latest
    container: rust:1.89-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask setup && eval "$(cargo xtask env)" && cargo check --locked
