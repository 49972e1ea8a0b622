//! The options of `quota`.

use clap::{Args, Subcommand};

use super::limit::limit;
use super::{ConnectArgs, Limit, parse_size};

#[derive(Args, Debug)]
pub struct QuotaArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: QuotaCommand,
}

#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Show the size of all live keys and values, and the quota
    Show,
    /// Set the quota; existing keys stay, even above it
    Set {
        /// Quota, such as 512MiB or 16GiB; `off` for no quota
        #[arg(value_name = "SIZE|off", value_parser = |text: &str| limit(text, parse_size))]
        quota: Limit,
    },
}
