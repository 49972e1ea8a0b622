//! `completion` and `man`, which generate shell completions and man pages from the definition of
//! the command line.

use clap::CommandFactory;

use crate::args::{Cli, CompletionArgs, ManArgs};
use crate::failure::{Failure, Kind};
use crate::output::Output;

/// Prints the completion script of a shell.
pub fn print_script(args: &CompletionArgs, output: &mut Output) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "raft-kv", &mut script);
    output.write_bytes(&script)
}

/// Writes a page for each command: `raft-kv.1`, `raft-kv-member.1`, `raft-kv-member-add.1`, …
pub fn write_man_pages(args: &ManArgs) -> Result<(), Failure> {
    clap_mangen::generate_to(Cli::command(), &args.out)
        .map_err(|error| Failure::new(Kind::Stopped, format!("{}: {error}", args.out.display())))
}
