//! The options of `recover`.

use std::path::PathBuf;

use clap::Args;

use super::{CompromiseArgs, DATA_DIR_VARIABLE, SignerArgs};
use crate::installed::default_data_dir;

#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// Data directory of the surviving member, which must be stopped
    #[arg(long, value_name = "DIR", default_value_os_t = default_data_dir())]
    #[arg(env = DATA_DIR_VARIABLE, hide_env_values = true)]
    pub data_dir: PathBuf,
    /// Perform the recovery; without this option, only show what would happen
    #[arg(long)]
    pub yes: bool,
    /// Only show what would happen, and exit with 0
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Number to add to the revision. It must be larger than the number of revisions that the lost
    /// members may have committed without this member [default: derive a higher revision from the
    /// clock]
    #[arg(long, value_name = "N")]
    pub margin: Option<i64>,
    /// Recover even if the Raft log is damaged; writes that exist only in the log are lost
    #[arg(long)]
    pub without_log: bool,
    /// File with the unlock key, or `-` for standard input [env: RAFT_KV_UNLOCK_KEY, the key
    /// itself]
    #[arg(long, value_name = "FILE")]
    pub unlock_key_file: Option<PathBuf>,
    #[command(flatten)]
    pub compromise: CompromiseArgs,
    #[command(flatten)]
    pub signer: SignerArgs,
}
