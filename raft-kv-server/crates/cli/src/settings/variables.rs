//! The environment variables of `raft-kv`.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::{Command, CommandFactory};

use super::file::similar_name;
use super::options::{name_of, settings_command};
use crate::args::Cli;
use crate::secret::SECRETS;
use crate::self_restart::RESTART_COUNT;

/// Returns the value of an environment variable.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

const PREFIX: &str = "RAFT_KV_";
/// The variable that names the configuration file.
pub const CONFIG: &str = "RAFT_KV_CONFIG";
/// The variables that this repository's tests and tools use.
const DEVELOPMENT: [&str; 2] = ["RAFT_KV_CACHE", "RAFT_KV_TEST_NAMESPACE_DIR"];

/// The environment variable of a setting.
fn variable_of(setting: &str) -> String {
    format!("{PREFIX}{}", setting.to_uppercase().replace('-', "_"))
}

/// Returns the name and value of the variable that sets `setting`, if there is one.
pub fn find(setting: &str, environment: Environment) -> Option<(String, OsString)> {
    let alias = (setting == "log").then(|| "RUST_LOG".to_owned());
    std::iter::once(variable_of(setting)).chain(alias).find_map(|name| {
        let value = environment(&name)?;
        Some((name, value))
    })
}

/// For a setting that names a secret's file, returns the variable that contains the secret itself,
/// if it is set. That variable takes precedence over the configuration file.
pub fn secret_for(setting: &str, environment: Environment) -> Option<String> {
    let name = variable_of(setting).strip_suffix("_FILE")?.to_owned();
    environment(&name).is_some().then_some(name)
}

/// Logs a warning for each `RAFT_KV_` variable that no command knows, because it is probably
/// misspelled.
pub fn log_unknown() {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for warning in unknown(names).iter() {
        tracing::warn!("{warning}");
    }
}

fn unknown(names: impl Iterator<Item = String>) -> Vec<String> {
    let variable_names = known();
    let warning = |name: String| {
        if variable_names.contains(&name) || is_from_kubernetes(&name) {
            return None;
        }

        let suffix = name.strip_prefix(PREFIX)?;
        let similar = similar_name(
            suffix,
            variable_names.iter().filter_map(|name| name.strip_prefix(PREFIX)),
        );
        let advice =
            similar.map(|similar| format!("; did you mean {PREFIX}{similar}?")).unwrap_or_default();
        Some(format!("unknown environment variable {name}{advice}"))
    };
    names.filter_map(warning).collect()
}

/// Returns whether Kubernetes may have set this variable. For a service named `raft-kv`, Kubernetes
/// sets `RAFT_KV_SERVICE_HOST`, `RAFT_KV_PORT`, `RAFT_KV_PORT_2379_TCP_ADDR` and others.
pub fn is_from_kubernetes(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.ends_with("_PORT") || name.contains("_PORT_")
}

/// Returns the variables of all settings, and every variable that a help text mentions.
fn known() -> BTreeSet<String> {
    let mut variable_names = BTreeSet::from([CONFIG, RESTART_COUNT].map(str::to_owned));
    variable_names.extend(DEVELOPMENT.map(str::to_owned));
    variable_names.extend(SECRETS.map(|secret| secret.file_variable()));
    variable_names.extend(settings_command().get_arguments().map(|arg| variable_of(name_of(arg))));
    add_documented(&Cli::command(), &mut variable_names);
    variable_names
}

fn add_documented(command: &Command, known: &mut BTreeSet<String>) {
    for arg in command.get_arguments() {
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let words = help.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        known.extend(words.filter(|word| word.starts_with(PREFIX)).map(str::to_owned));
        known.extend(arg.get_env().map(|name| name.to_string_lossy().into_owned()));
    }
    for below in command.get_subcommands() {
        add_documented(below, known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_known_or_reported() {
        let variable_names = known();
        for name in [
            "RAFT_KV_LISTEN_ADDR",
            "RAFT_KV_ENDPOINTS",
            "RAFT_KV_DATA_DIR",
            "RAFT_KV_BACKUP_KEY_FILE",
        ] {
            assert!(variable_names.contains(name), "{name}");
        }
        assert_eq!(variable_names.iter().find(|name| is_from_kubernetes(name)), None);

        let names = [
            "PATH",
            "RAFT_KV_TOKEN",
            "RAFT_KV_SERVICE_HOST",
            "RAFT_KV_SERVICE_PORT",
            "RAFT_KV_SERVICE_PORT_ETCD",
            "RAFT_KV_PORT",
            "RAFT_KV_PORT_2379_TCP",
            "RAFT_KV_PORT_2379_TCP_ADDR",
            "RAFT_KV_LISTEN_ADRR",
        ];
        let unknown_names = unknown(names.into_iter().map(str::to_owned));
        let expect =
            "unknown environment variable RAFT_KV_LISTEN_ADRR; did you mean RAFT_KV_LISTEN_ADDR?";
        assert_eq!(unknown_names, [expect]);
    }
}
