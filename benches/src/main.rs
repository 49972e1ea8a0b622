//! The program `bench`, which has a subcommand for each benchmark except the Criterion ones.

use clap::Parser;
use raft_kv_benches::counts;

/// Benchmarks of raft-kv; `cargo xtask bench` builds and runs them
#[derive(Parser)]
#[command(name = "bench")]
enum Benchmark {
    Counts(counts::Args),
    #[cfg(feature = "measurements")]
    #[command(flatten)]
    Measurement(Box<raft_kv_benches::commands::Measurement>),
}

fn main() -> Result<(), String> {
    match Benchmark::parse() {
        Benchmark::Counts(args) => counts::run(args),
        #[cfg(feature = "measurements")]
        Benchmark::Measurement(measurement) => measurement.run().map_err(|error| error.to_string()),
    }
}
