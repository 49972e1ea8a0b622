//! The options of `passwd`.

use std::path::PathBuf;

use clap::Args;

use super::connection::ConnectArgs;

#[derive(Args, Debug)]
pub struct PasswdArgs {
    /// Name of the user
    pub user: String,
    /// File whose first line is the new password [default: prompt on a terminal, and otherwise read
    /// standard input]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
