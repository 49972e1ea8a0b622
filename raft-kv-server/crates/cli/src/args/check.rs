//! The options of `check`.

use std::path::PathBuf;

use clap::Args;

use super::DATA_DIR_VARIABLE;
use crate::installed::default_data_dir;

#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Data directory of the stopped member
    #[arg(long, value_name = "DIR", default_value_os_t = default_data_dir())]
    #[arg(env = DATA_DIR_VARIABLE, hide_env_values = true)]
    pub data_dir: PathBuf,
    /// File with the unlock key, or `-` for standard input [env: RAFT_KV_UNLOCK_KEY, the key
    /// itself]
    #[arg(long, value_name = "FILE")]
    pub unlock_key_file: Option<PathBuf>,
}
