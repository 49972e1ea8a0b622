name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  package:
    runs-on: ubuntu-latest
    # With a newer system, the packages would need a newer glibc.
    container:
      image: rust:bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of the upgrade builds an earlier commit
      - run: git config --global safe.directory "$PWD" && rustup component add clippy
      - run: cargo xtask package --out packages
      - name: Test the packaged binary
        run: |
          unpacked=$(mktemp -d)
          tar -xf packages/*.tar.gz -C "$unpacked"
          cargo xtask test --bin "$(find "$unpacked" -type f -name raft-kv -executable)"
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: packages
  publish:
    needs: package
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages
          path: packages
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft packages/*
        env:
          GH_TOKEN: ${{ github.token }}
