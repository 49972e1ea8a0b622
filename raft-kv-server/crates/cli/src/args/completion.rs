//! Options of `completion` and `man`.

use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

#[derive(Args, Debug)]
pub struct CompletionArgs {
    /// The shell
    pub shell: Shell,
}

#[derive(Args, Debug)]
pub struct ManArgs {
    /// Existing directory for the pages
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}
