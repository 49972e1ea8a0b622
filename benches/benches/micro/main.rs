//! The Criterion microbenchmarks. `cargo test` runs each of them once.

mod disk;
mod handshake;
mod parts;

use std::time::Duration;

use criterion::{Criterion, criterion_main};

/// The settings for operations that take microseconds.
fn short() -> Criterion {
    Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .without_plots()
}

criterion_main!(parts::parts, disk::disk, handshake::handshakes);
