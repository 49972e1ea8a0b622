# Builds the packages on one architecture, and tests their binary there. A cross compiler is not used,
# because the container image would then contain its copy of glibc, which gets no security updates.
name: Package
on:
  workflow_call:
    inputs:
      runner:
        type: string
        required: true
    outputs:
      artifact:
        value: ${{ jobs.build.outputs.artifact }}
permissions:
  contents: read
jobs:
  build:
    runs-on: ${{ inputs.runner }}
    # With a newer system, the packages would need a newer glibc.
    container: rust:bookworm
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v4
      - run: git config --global safe.directory "$PWD"
      - run: cargo run --locked --package xtask -- package --out packages
      - id: upload
        uses: actions/upload-artifact@v4
        with:
          name: packages-${{ inputs.runner }}
          path: packages
  test:
    needs: build
    runs-on: ${{ inputs.runner }}
    container:
      image: rust:bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of the upgrade builds an earlier commit
      - uses: ./.github/actions/prepare
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ inputs.runner }}
          path: packages
      - name: Test the packaged binary
        run: |
          unpacked=$(mktemp -d)
          tar -xf packages/*.tar.gz -C "$unpacked"
          cargo xtask test --bin "$(find "$unpacked" -type f -name raft-kv -executable)"
