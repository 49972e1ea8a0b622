name: Prepare a build
description: Installs the lint tools, and restores RocksDB, etcd and the compiled dependencies.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global safe.directory "$PWD"
        rustup component add rustfmt clippy
        echo "RAFT_KV_CACHE=$RUNNER_TEMP/raft-kv" >> "$GITHUB_ENV"
        echo "CARGO_TARGET_DIR=$PWD/target" >> "$GITHUB_ENV"
    # Each job has its own cache. Pull requests use the cache of the main branch, and do not add to it.
    - uses: Swatinem/rust-cache@v2
      with:
        save-if: ${{ github.ref == 'refs/heads/main' }}
        cache-directories: |
          ${{ env.RAFT_KV_CACHE }}/rocksdb
          ${{ env.RAFT_KV_CACHE }}/etcd
          ${{ env.RAFT_KV_CACHE }}/tools/bin
