name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
# The tests download and run other projects' programs. So they get a machine of their own, and only
# a copy of the packages.
jobs:
  package:
    runs-on: ubuntu-latest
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
          name: packages
          path: packages
  advisories:
    runs-on: ubuntu-latest
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      # It also fails if the database of advisories can't be downloaded.
      - run: cargo xtask test --all --only advisories
  test:
    needs: package
    runs-on: ubuntu-latest
    container:
      image: rust:bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of the upgrade builds an earlier commit
      - run: git config --global safe.directory "$PWD" && rustup component add clippy
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: packages
      - name: Test the packaged binary
        run: |
          unpacked=$(mktemp -d)
          tar -xf packages/*.tar.gz -C "$unpacked"
          cargo xtask test --bin "$(find "$unpacked" -type f -name raft-kv -executable)"
  publish:
    needs: [package, advisories, test]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      # By its ID: a later job could replace what has this name.
      - uses: actions/download-artifact@v4
        with:
          artifact-ids: ${{ needs.package.outputs.artifact }}
          merge-multiple: true
          path: packages
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft packages/*
        env:
          GH_TOKEN: ${{ github.token }}
