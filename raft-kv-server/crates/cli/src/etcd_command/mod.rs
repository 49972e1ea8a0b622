//! The `etcd` command, which accepts etcd's options so that raft-kv can replace etcd in a manifest,
//! a chart or a service. The options are translated for `raft-kv start`, and the process then
//! executes that command in its own place.

mod check;
mod translate;

use std::ffi::{OsStr, OsString};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use clap::Parser;
use raft_kv::logging::Format;
use raft_kv_server::etcd::ETCD_VERSION;

use self::translate::{EtcdOptions, Machine, translate, without_effect};
use crate::args::Cli;
use crate::failure::{Failure, Kind};
use crate::output::printed_commands::shell_word;
use crate::run::{log_to_stderr, report_member_failure, report_usage_error};
use crate::secret::{JOIN_TOKEN, reject_in};

/// The only option that etcd does not have.
const CHECK: &str = "--check";

/// Returns etcd's options if this process was started as `etcd` or as `raft-kv etcd`.
pub fn options_in(words: impl IntoIterator<Item = OsString>) -> Option<Vec<OsString>> {
    let mut words = words.into_iter();
    let program = words.next()?;
    if Path::new(&program).file_name() == Some(OsStr::new("etcd")) {
        return Some(words.collect());
    }
    (words.next()? == "etcd").then(|| words.collect())
}

/// Runs the command.
pub fn main(words: &[OsString]) -> ExitCode {
    let words: Vec<String> = words.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let has = |options: &[&str]| words.iter().any(|word| options.contains(&word.as_str()));
    if has(&["-h", "-help", "--help"]) {
        return match Cli::try_parse_from(["raft-kv", "etcd", "--help"]) {
            Err(help) => report_usage_error(&help),
            Ok(_) => ExitCode::SUCCESS,
        };
    }
    if has(&["-version", "--version"]) {
        println!("etcd Version: {ETCD_VERSION}\nraft-kv Version: {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }

    let result = match &words[..] {
        [first, snapshot, options @ ..] if first == CHECK && !snapshot.starts_with('-') => {
            let _log = log_to_stderr(None, "warn", Format::Text);
            start_words(options).and_then(|words| check::run(&words, Path::new(snapshot)))
        }
        _ if words.iter().any(|word| word.split('=').next() == Some(CHECK)) => Err(Failure::usage(
            "--check and its file must come first: raft-kv etcd --check SNAPSHOT OPTIONS",
        )),
        _ => Err(run(&words)),
    };
    result.map_or_else(
        |failure| ExitCode::from(report_member_failure(&failure, Format::Text)),
        |()| ExitCode::SUCCESS,
    )
}

/// Replaces this process with `raft-kv start`. Returns only if that fails.
fn run(words: &[String]) -> Failure {
    let log = log_to_stderr(None, "info", Format::Text);
    let words = match start_words(words) {
        Ok(words) => words,
        Err(failure) => return failure,
    };

    let command = words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ");
    tracing::info!("the options of etcd mean: raft-kv start {command}");
    drop(log);

    let error = match std::env::current_exe() {
        // In a container image, the binary itself may be named `etcd`. Setting `arg0` keeps it from
        // entering this command again.
        Ok(program) => Command::new(program).arg0("raft-kv").arg("start").args(words).exec(),
        Err(error) => error,
    };
    Failure::new(Kind::Stopped, format!("failed to start the member: {error}"))
}

/// Translates etcd's options into the options of `raft-kv start`.
fn start_words(words: &[String]) -> Result<Vec<String>, Failure> {
    reject_in(words.iter().map(OsString::from))?;
    let options = read_options(words)?;

    let data_dir = translate::data_dir(&options);
    let has_member = raft_kv::config::holds_member(Path::new(&data_dir))
        || raft_kv_migration::holds_etcd(Path::new(&data_dir));
    let stored = raft_kv::config::stored_config(Path::new(&data_dir)).ok();
    let last_addr =
        stored.as_ref().map(|stored| &*stored.advertise_addr).filter(|addr| !addr.is_empty());
    let machine =
        Machine { has_member, last_addr, has_token: JOIN_TOKEN.is_in_environment(), free_port };

    let translated = translate(&options, machine).map_err(|problems| {
        let problems = problems.join("\n  ");
        Failure::usage(format!("can't take the place of etcd with these options:\n  {problems}"))
    })?;

    let ignored = without_effect(&options);
    if !ignored.is_empty() {
        let ignored = ignored.join(", ");
        tracing::info!(
            "these options of etcd have no effect; `raft-kv etcd --help` says why: {ignored}"
        );
    }
    Ok(translated)
}

fn free_port(addr: SocketAddr) -> Option<u16> {
    Some(UdpSocket::bind(addr).ok()?.local_addr().ok()?.port())
}

/// Reads the options from the configuration file or, if none is given, from the command line and
/// the environment.
fn read_options(words: &[String]) -> Result<EtcdOptions, Failure> {
    let given = translate::parse_words(words).map_err(Failure::usage)?;
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok()?;
        Some((name, value.to_string_lossy().into_owned()))
    });
    let (mut options, unknown) = translate::parse_environment(variables);
    if !unknown.is_empty() {
        tracing::warn!("unknown environment variables of etcd: {}", unknown.join(", "));
    }

    options.extend(given);
    options.retain(|_, value| !value.is_empty());

    let Some(file) = options.remove("config-file") else {
        return Ok(options);
    };
    let failed = |why: String| Failure::usage(format!("--config-file={file}: {why}"));
    let text = std::fs::read_to_string(&file).map_err(|error| failed(error.to_string()))?;
    translate::parse_file(&text).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_of_the_program_or_first_word_selects_the_command() {
        let options = |line: &str| {
            let options = options_in(line.split(' ').map(OsString::from))?;
            Some(options.iter().map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>())
        };
        for line in ["etcd --name n", "/usr/local/bin/etcd --name n", "raft-kv etcd --name n"] {
            assert_eq!(options(line).unwrap(), ["--name", "n"], "{line}");
        }
        assert_eq!(options("etcd").unwrap(), [""; 0]);
        for line in ["raft-kv", "raft-kv start etcd", "raft-kv put etcd"] {
            assert_eq!(options(line), None, "{line}");
        }
    }
}
