//! `bench standbys`: measures a cluster with a witness, watchers on read replicas, and the cost of the limits of
//! tenants. Each is compared with its absence, in alternating rounds.

use std::time::Duration;

use clap::ValueEnum;

use crate::error::Result;
use crate::host;
use crate::program::ClusterArgs;
use crate::standbys::{Rounds, limits, replicas, witness};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Witness,
    Replicas,
    Limits,
}

/// Measures a witness, read replicas and the limits of tenants
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The parts to measure, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "witness,replicas,limits")]
    only: Vec<Part>,
    /// Number of rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Seconds for each measurement of a cluster in each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of read replicas
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    replicas: u64,
    /// Number of watchers on all replicas together
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    watchers: u64,
    /// Puts per second while the replicas are measured
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
}

pub async fn run(args: Args) -> Result {
    println!("{}", host::describe());
    let rounds = Rounds { count: args.rounds, during: Duration::from_secs(args.seconds) };
    let load = replicas::Load { replicas: args.replicas, watchers: args.watchers, rate: args.rate };
    for part in args.only {
        let (binary, dir) = (&args.cluster.bin, args.cluster.data.folder("standbys-")?);
        let comparison = match part {
            Part::Witness => witness::measure(binary, dir.path(), rounds).await?,
            Part::Replicas => replicas::measure(binary, dir.path(), rounds, load).await?,
            Part::Limits => limits::measure(dir.path(), rounds).await?,
        };
        print!("\n{}", comparison.table().markdown());
    }
    Ok(())
}
