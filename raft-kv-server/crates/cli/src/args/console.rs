//! The options of `console`.

use clap::Args;

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub port: u16,
    /// Disable all changes, for example for a wall display
    #[arg(long)]
    pub read_only: bool,
    /// Only print the address, without opening a browser
    #[arg(long)]
    pub no_browser: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
