//! An empty crate that every unoptimized build of `cargo xtask` selects, and none compiles.
//!
//! Cargo takes the features of a third-party crate from the selected packages. With this one among
//! them, the features are always the same, and each third-party crate is compiled once. It must
//! never turn on `test-hooks`.
