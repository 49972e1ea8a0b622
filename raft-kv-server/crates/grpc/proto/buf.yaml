# The lint rules for raft-kv's own protocol. `cargo xtask test --all --only "buf lint"` checks them.
version: v2
lint:
  use:
    - STANDARD
  # These files must keep the names that etcd has chosen.
  ignore:
    - etcd
