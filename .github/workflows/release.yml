name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
# The tests download and run other projects' programs. They therefore get machines of their own, and
# only a copy of the packages. For the same reason, the jobs that publish something use no cache.
jobs:
  package:
    uses: ./.github/workflows/package.yml
    with:
      runner: ubuntu-latest
  package-arm64:
    uses: ./.github/workflows/package.yml
    with:
      runner: ubuntu-24.04-arm
  rehearse:
    runs-on: ubuntu-latest
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - name: Check the tag, and that set-repository.sh has been run
        run: |
          grep --quiet --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep --quiet --line-regexp "module github.com/$GITHUB_REPOSITORY/raft-kv-server/go" raft-kv-server/go/go.mod
      # The step for the advisories also fails if their database cannot be downloaded.
      - run: cargo xtask test --all --only "advisories,rehearsal of publishing"
  crates:
    needs: [package, package-arm64, rehearse]
    runs-on: ubuntu-latest
    container: rust:bookworm
    steps:
      - uses: actions/checkout@v4
      - run: git config --global safe.directory "$PWD"
      # Cargo publishes each crate after its dependencies. The rehearsal has already compiled them.
      # If this job is run again, it skips the crates that it has already published.
      - run: |
          excluded=()
          for crate in $(cargo tree --workspace --depth 0 --prefix none --format '{p}' | cut -d ' ' -f 1); do
            if (cd / && cargo info --quiet --registry crates-io "$crate@${GITHUB_REF_NAME#v}"); then
              excluded+=(--exclude "$crate")
            fi
          done
          cargo publish --workspace --locked --no-verify "${excluded[@]}"
        shell: bash
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
  publish:
    needs: [package, package-arm64, crates]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      # The artifacts are selected by ID, because a later job could replace an artifact with the same name.
      - uses: actions/download-artifact@v4
        with:
          artifact-ids: ${{ needs.package.outputs.artifact }},${{ needs.package-arm64.outputs.artifact }}
          merge-multiple: true
          path: packages
      - name: Tag the Go module, whose tags must begin with its directory
        run: |
          tag=tags/raft-kv-server/go/$GITHUB_REF_NAME
          # The tag already exists if this job is run again.
          gh api "repos/$GITHUB_REPOSITORY/git/ref/$tag" ||
            gh api "repos/$GITHUB_REPOSITORY/git/refs" -f ref="refs/$tag" -f sha="$GITHUB_SHA"
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft packages/*
