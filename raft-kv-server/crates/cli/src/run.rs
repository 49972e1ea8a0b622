//! Runs the command given on the command line, and converts its result to an exit code.

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::error::ErrorKind;
use raft_kv::logging::{self, FlushGuard, Format, journal_priority};
use tracing::Level;

use crate::args::{Cli, Command, StatusCommand};
use crate::commands::{
    autolock, backup, ca, cert, check, cluster, completion, config, enroll, health, history, kv,
    lease, member, node, orchestration, passwd, quota, ready, recover, rollback, token, txn, watch,
};
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::secret::reject_in;
use crate::terminal_text::escape_hidden;
use crate::{console, serve, settings};

pub fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let parsed = Cli::read(&words);

    // Reject secrets on the command line, except in keys and values, which may contain anything.
    if !parsed.as_ref().is_ok_and(|cli| takes_keys(&cli.command))
        && let Err(failure) = reject_in(words)
    {
        return ExitCode::from(report_failure(&failure, requested_format()));
    }

    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&error),
    };

    let format = output_format(cli.json);
    let runs_member = runs_member(&cli.command);
    let code = match start(cli) {
        Ok(()) => 0,
        Err(failure) if runs_member => report_member_failure(&failure, format),
        Err(failure) => report_failure(&failure, format),
    };

    if runs_member {
        serve::exit_immediately(code.into());
    }
    ExitCode::from(code)
}

/// Returns whether the command runs a member of a cluster, as opposed to a client.
fn runs_member(command: &Command) -> bool {
    matches!(command, Command::Start(_))
}

/// Returns whether the command's arguments contain the store's keys and values.
fn takes_keys(command: &Command) -> bool {
    matches!(
        command,
        Command::Put(_)
            | Command::Get(_)
            | Command::Del(_)
            | Command::Watch(_)
            | Command::Txn(_)
            | Command::History(_)
            | Command::Undo(_)
    )
}

/// Returns the format of errors and logs that the value of `--json` selects.
fn output_format(json: bool) -> Format {
    if json { Format::Json } else { Format::Text }
}

/// Returns the format that the caller asked for. This works even if the command line is invalid.
fn requested_format() -> Format {
    output_format(std::env::args_os().take_while(|word| word != "--").any(|word| word == "--json"))
}

/// Help and version go to standard output. Everything else is an error, printed as JSON if the
/// caller asked for it.
pub fn report_usage_error(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            let _ = error.print();
            ExitCode::SUCCESS
        }
        _ if requested_format() == Format::Json => {
            let text = error.to_string();
            let text =
                text.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ");
            ExitCode::from(report_failure(&Failure::usage(text), Format::Json))
        }
        _ => {
            let _ = error.print();
            ExitCode::from(Kind::Usage.exit_code())
        }
    }
}

/// Prints the error on standard error, and returns the exit code.
pub fn report_failure(failure: &Failure, format: Format) -> u8 {
    // Standard error may be closed; the exit code is still correct.
    let _ = std::io::stderr().write_all(failure_text(failure, format).as_bytes());
    failure.kind.exit_code()
}

/// Like [`report_failure`], but does not block if nobody reads the log, so that the member can exit
/// and be restarted.
pub fn report_member_failure(failure: &Failure, format: Format) -> u8 {
    logging::eprint(failure_text(failure, format));
    logging::flush();
    failure.kind.exit_code()
}

fn failure_text(failure: &Failure, format: Format) -> String {
    let text = failure.render(format == Format::Json);
    let (text, priority) = match format {
        Format::Json => (text, ""),
        Format::Text => (escape_hidden(&text), journal_priority(Level::ERROR)),
    };
    text.lines().map(|line| format!("{priority}{line}\n")).collect()
}

fn start(mut cli: Cli) -> Result<(), Failure> {
    let runs_member = runs_member(&cli.command);
    let mut log_filter = std::env::var("RUST_LOG").ok();
    if let Command::Start(args) = &mut cli.command {
        args.settings = settings::load(args.config.as_deref())?.valid()?;
        log_filter = args.settings.log.clone();
    }

    let log_level = if runs_member { "info" } else { "warn" };
    let _log = log_to_stderr(log_filter.as_deref(), log_level, output_format(cli.json));

    // A client sends only a few requests, so one thread is enough for it.
    let mut builder = if runs_member {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(worker_threads());
        builder
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = builder.enable_all().build().map_err(|error| {
        Failure::new(
            Kind::Stopped,
            format!("failed to start: {error}; free some threads or memory"),
        )
    })?;

    let mut output = Output::new(cli.json);
    runtime.block_on(dispatch(cli.command, &mut output))
}

/// Returns the number of threads that serve a member's clients. One core is left for the Raft
/// thread. On two cores this also avoids waking a second, idle thread for each response.
fn worker_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1))
}

/// Returns the log filter that applies if none is given. Other libraries log only errors, because
/// anyone who can connect could trigger their warnings.
fn default_filter(level: &str) -> String {
    // The names of this repository's crates begin with `raft`. The audit log has its own target.
    format!("error,raft={level},audit={level}")
}

/// Sends the log to standard error. `level` applies only if there is no `filter`.
pub fn log_to_stderr(filter: Option<&str>, level: &str, format: Format) -> FlushGuard {
    logging::init_with(format, filter.unwrap_or(&default_filter(level)))
}

async fn dispatch(command: Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Start(args) => serve::start(args.settings, output).await,
        Command::Config(args) => config::run(&args, output),
        // `etcd` normally bypasses this parser, which could mistake etcd's options for raft-kv's.
        // It gets here only if it was not the first word.
        Command::Etcd(args) => {
            let options =
                args.options.iter().map(|option| option.to_string_lossy()).collect::<Vec<_>>();
            let options = options.join(" ");
            Err(Failure::usage(format!("`etcd` must be the first word: `raft-kv etcd {options}`")))
        }
        Command::Recover(args) => recover::run(args, output).await,
        Command::Check(args) => check::run(&args, output).await,
        Command::Status(args) => match args.command {
            Some(StatusCommand::Health) => health::run(&args.connect, output).await,
            None => cluster::status(&args, output).await,
        },
        Command::Console(args) => console::run(&args, output).await,
        Command::Token(args) => token::run(&args, output).await,
        Command::Enroll(args) => enroll::run(&args, output).await,
        Command::MoveLeader(args) => cluster::move_leader(&args, output).await,
        Command::Compact(args) => cluster::compact(&args, output).await,
        Command::Member(args) => member::run(&args, output).await,
        Command::Passwd(args) => passwd::run(&args, output).await,
        Command::Node(args) => node::run(&args, output).await,
        Command::Rollback(args) => rollback::run(&args, output).await,
        Command::State(args) => orchestration::state(&args, output).await,
        Command::Task(args) => orchestration::task(&args, output).await,
        Command::Worker(args) => orchestration::worker(&args, output).await,
        Command::Alert(args) => orchestration::alert(&args, output).await,
        Command::Quota(args) => quota::run(&args, output).await,
        Command::Put(args) => kv::put(&args, output).await,
        Command::Get(args) => kv::get(&args, output).await,
        Command::Del(args) => kv::delete(&args, output).await,
        Command::Watch(args) => watch::run(&args, output).await,
        Command::Txn(args) => txn::run(&args, output).await,
        Command::History(args) => history::history(&args, output).await,
        Command::Diff(args) => history::diff(&args, output).await,
        Command::Undo(args) => history::undo(&args, output).await,
        Command::Lease(args) => lease::run(&args, output).await,
        Command::Autolock(args) => autolock::run(&args, output).await,
        Command::Ready(args) => ready::run(&args, output).await,
        Command::Backup(args) => backup::run(args, output).await,
        Command::Cert(args) => cert::run(&args, output).await,
        Command::Ca(args) => ca::run(&args, output).await,
        Command::Version(args) => cluster::version(&args, output).await,
        Command::Completion(args) => completion::print_script(&args, output),
        Command::Man(args) => completion::write_man_pages(&args),
    }
}

#[cfg(test)]
mod tests {
    use tracing::enabled;

    use super::*;

    #[test]
    fn own_messages_are_logged_and_warnings_of_other_libraries_are_not() {
        let log = tracing_subscriber::fmt().with_env_filter(default_filter("info")).finish();
        tracing::subscriber::with_default(log, || {
            assert!(enabled!(target: "raft_kv_net", Level::INFO));
            assert!(enabled!(target: "raft", Level::WARN));
            assert!(enabled!(target: "audit", Level::INFO));
            assert!(enabled!(target: "quinn::endpoint", Level::ERROR));
            for is_logged in [
                enabled!(target: "rustls::msgs::handshake", Level::WARN),
                enabled!(target: "h2::proto::ping_pong", Level::WARN),
                enabled!(target: "quinn_proto::connection", Level::WARN),
            ] {
                assert!(!is_logged);
            }
        });
    }
}
