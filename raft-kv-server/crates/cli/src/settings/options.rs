//! The settings as command-line options, which is how values from every source are parsed.

use std::ffi::OsString;

use clap::{Arg, Args, Command};

use crate::args::Settings;
use crate::failure::clap_reason;
use crate::secret::contains_secret;

/// Returns a command whose only options are the settings.
pub(super) fn settings_command() -> Command {
    Settings::augment_args(Command::new("settings").no_binary_name(true))
}

pub(super) fn name_of(arg: &Arg) -> &str {
    arg.get_long().expect("every setting has a name")
}

/// Validates the values of a setting as if they were given on the command line. The error says what
/// was expected.
pub(super) fn check_words(known: &Command, name: &str, words: &[OsString]) -> Result<(), String> {
    if words.iter().any(|word| contains_secret(word)) {
        return Err("expected the name of a file, not the secret itself".into());
    }

    let options = words.iter().map(|word| {
        let mut option = OsString::from(format!("--{name}="));
        option.push(word);
        option
    });
    let parsed = known.clone().try_get_matches_from(options);
    parsed.map(drop).map_err(|error| match std::error::Error::source(&error) {
        Some(why) => why.to_string(),
        None => clap_reason(&error),
    })
}
