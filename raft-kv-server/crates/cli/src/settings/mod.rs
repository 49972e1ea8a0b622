//! Loads a member's settings from options, the environment, the configuration file and the
//! defaults, in this order of precedence.
//!
//! `args/start.rs` defines the settings as options. Values from the other sources become the
//! defaults of these options, so that all values are parsed in the same way.

pub mod check;
#[cfg(test)]
mod documents;
pub mod file;
mod options;
#[cfg(test)]
mod tests;
pub mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};

use self::options::{check_words, name_of, settings_command};
use self::variables::Environment;
use crate::args::{Cli, Settings};
use crate::failure::Failure;
use crate::installed;

/// Where the value of a setting comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    Flag,
    Environment,
    File,
    /// The data directory of the member.
    Remembered,
    Default,
}

impl Source {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Remembered => "remembered",
            Self::Default => "default",
        }
    }
}

/// A setting with its value as text, for display.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettingValue {
    pub name: String,
    pub value: Option<String>,
    pub source: Source,
}

/// The settings of a member.
#[derive(Debug)]
pub struct LoadedSettings {
    settings: Settings,
    /// All settings, for display.
    pub values: Vec<SettingValue>,
    /// The configuration file that was read, if any.
    pub file: Option<PathBuf>,
    /// The errors in the environment and the configuration file. The affected values are missing
    /// from `settings`.
    problems: Vec<String>,
}

impl LoadedSettings {
    /// The settings, if all values are valid.
    pub fn valid(self) -> Result<Settings, Failure> {
        if self.problems.is_empty() {
            Ok(self.settings)
        } else {
            Err(invalid_settings(&self.problems))
        }
    }

    /// All problems that can be found without starting the member.
    pub fn check(&self) -> Vec<String> {
        self.problems.iter().cloned().chain(check::problems(&self.settings)).collect()
    }
}

/// The error for settings with which no member can start.
pub fn invalid_settings(problems: &[String]) -> Failure {
    Failure::usage(format!("invalid settings:\n  {}", problems.join("\n  ")))
}

/// The values of settings from the environment and the configuration file, by name.
type GivenValues = BTreeMap<String, (Vec<OsString>, Source)>;

/// Loads the settings of this process, which runs `start` or `config` with the configuration file
/// `file`. The default is the file named by `RAFT_KV_CONFIG`, or else the [installed] file.
pub fn load(file: Option<&Path>) -> Result<LoadedSettings, Failure> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let environment = |name: &str| std::env::var_os(name);
    let loaded = load_from(&words, file, &environment)?;

    // A member that replaces etcd uses only etcd's options, so the installed file does not apply.
    if loaded.file.is_some() || loaded.settings.compat.is_on() {
        return Ok(loaded);
    }

    let is_given =
        |value: &SettingValue| value.name == "data-dir" && value.source != Source::Default;
    let given_dir = loaded.values.iter().any(is_given).then_some(&*loaded.settings.data_dir);
    match installed::config_for(given_dir) {
        Some(file) => load_from(&words, Some(file), &environment),
        None => Ok(loaded),
    }
}

/// Loads the settings from this command line and the environment of this process.
pub fn load_for(words: &[OsString]) -> Result<LoadedSettings, Failure> {
    load_from(words, None, &|name| std::env::var_os(name))
}

fn load_from(
    words: &[OsString],
    file: Option<&Path>,
    environment: Environment,
) -> Result<LoadedSettings, Failure> {
    let set = |name: &str| environment(name).filter(|value| !value.is_empty());
    let command = settings_command();
    let mut given = GivenValues::new();
    let mut problems = Vec::new();

    let file = file.map(Path::to_owned).or_else(|| set(variables::CONFIG).map(PathBuf::from));
    if let Some(file) = &file {
        let values = file::read(file, &command, &mut problems);
        given.extend(values.into_iter().map(|(name, words)| (name, (words, Source::File))));
    }

    // The environment overrides the file.
    for name in command.get_arguments().map(name_of) {
        if let Some((variable, value)) = variables::find(name, &set) {
            let words = vec![value];
            match check_words(&command, name, &words) {
                Ok(()) => drop(given.insert(name.to_owned(), (words, Source::Environment))),
                Err(why) => problems.push(format!("{variable}: {why}")),
            }
        } else if variables::secret_for(name, &set).is_some() {
            given.remove(name);
        }
    }

    let invalid = |error: clap::Error| Failure::usage(error.to_string());
    let matches =
        with_defaults(Cli::command(), &given).try_get_matches_from(words).map_err(invalid)?;
    let mut options = &matches;
    while let Some((_, subcommand_options)) = options.subcommand() {
        options = subcommand_options;
    }

    let mut settings = Settings::from_arg_matches(options).map_err(invalid)?;
    if file.is_some() {
        // Removing a line from the file restores the setting's default, instead of keeping the
        // value from the last start.
        settings.listen.forget_last_start();
    }

    let visible = command.get_arguments().filter(|arg| !arg.is_hide_set());
    let values = visible.map(|arg| setting_value(arg, options, &given, &set)).collect();
    Ok(LoadedSettings { settings, values, file, problems })
}

/// Makes the given values the default values of the commands that have settings as options.
fn with_defaults(command: Command, given: &GivenValues) -> Command {
    let complete = |command: Command| {
        command.mut_args(|arg| match arg.get_long().and_then(|name| given.get(name)) {
            Some((words, _)) => arg.default_values(words),
            None => arg,
        })
    };
    let command = command.mut_subcommand("start", complete);
    command.mut_subcommand("config", |config| config.mut_subcommands(complete))
}

fn setting_value(
    arg: &Arg,
    options: &ArgMatches,
    given: &GivenValues,
    environment: Environment,
) -> SettingValue {
    let name = name_of(arg).to_owned();
    let id = arg.get_id().as_str();
    let source = match options.value_source(id) {
        Some(ValueSource::CommandLine) => Source::Flag,
        _ => given.get(&name).map_or(Source::Default, |(_, source)| *source),
    };

    if source == Source::Default
        && let Some(variable) = variables::secret_for(&name, environment)
    {
        return SettingValue {
            name,
            value: Some(format!("in {variable}")),
            source: Source::Environment,
        };
    }

    let words = options
        .get_raw(id)
        .map(|words| words.map(|word| word.to_string_lossy()).collect::<Vec<_>>());
    let value = words.map(|words| words.join(",")).or_else(|| default_text(arg));
    SettingValue { name, value, source }
}

/// Returns the default value that the help text mentions.
fn default_text(arg: &Arg) -> Option<String> {
    let help = arg.get_help()?.to_string();
    Some(help.split_once("[default: ")?.1.split_once(']')?.0.to_owned())
}
