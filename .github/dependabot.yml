version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: monthly
    groups:
      compatible:
        update-types: [minor, patch]
    # Upgrade these by hand; see docs/src/internals/decisions/0005-raft-rs-internals.md.
    ignore:
      - dependency-name: raft
      - dependency-name: protobuf
  - package-ecosystem: gomod
    directory: /raft-kv-server/go
    schedule:
      interval: monthly
    groups:
      all:
        patterns: ["*"]
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/prepare]
    schedule:
      interval: monthly
