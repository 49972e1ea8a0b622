//! Options of `completion` and `man`.

use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

#[derive(Args, Debug)]
pub struct CompletionArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

#[derive(Args, Debug)]
pub struct ManArgs {
    /// Existing directory to write the man pages to
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}
