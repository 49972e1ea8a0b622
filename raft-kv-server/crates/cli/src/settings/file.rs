//! The configuration file: TOML with one key for each setting.

use std::any::TypeId;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgAction, Command};
use toml::de::{DeTable, DeValue};

use super::options::{check_words, name_of};
use crate::secret::contains_secret;

/// An unknown name that is at least this similar to a known name is probably a misspelling of it.
const MIN_SIMILARITY: f64 = 0.8;
/// The size limit for the file. Without one, reading a device such as `/dev/zero` would never end.
const MAX_BYTES: u64 = 64 << 10;

/// The values of settings by name, as words of a command line.
type Values = Vec<(String, Vec<OsString>)>;

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(io::Error::other("it is larger than 64 KiB"));
    }
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Returns the valid values in a file, and appends its errors to `problems`.
pub fn read(path: &Path, known: &Command, problems: &mut Vec<String>) -> Values {
    let text = match read_text(path) {
        Ok(text) => text,
        Err(error) => {
            problems.push(format!("configuration file {}: {error}", path.display()));
            return Values::new();
        }
    };

    let (values, errors) = parse(&text, known);
    problems
        .extend(errors.iter().map(|(line, why)| format!("{}, line {line}: {why}", path.display())));
    values
}

/// Returns the valid values, and the errors with their line numbers.
fn parse(text: &str, known: &Command) -> (Values, Vec<(usize, String)>) {
    let line = |at: usize| text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
    let (table, errors) = DeTable::parse_recoverable(text);

    if !errors.is_empty() {
        let describe = |error: &toml::de::Error| {
            let line = line(error.span().map_or(0, |span| span.start));
            let quoted = text.lines().nth(line - 1).and_then(with_quotes);
            let why = quoted.map(|quoted| format!("a text needs quotes: {quoted}"));
            (line, why.unwrap_or_else(|| error.message().to_owned()))
        };
        let mut errors: Vec<_> = errors.iter().map(describe).collect();
        errors.dedup();
        return (Values::new(), errors);
    }

    let mut values = Values::new();
    let mut errors = Vec::new();
    for (key, value) in table.get_ref() {
        let name: &str = key.get_ref();
        match words_of(name, value.get_ref(), known) {
            Ok(words) => values.push((name.to_owned(), words)),
            Err(why) => errors.push((line(key.span().start), why)),
        }
    }

    errors.sort();
    (values, errors)
}

/// Suggests a correction for an invalid line by quoting its value, or the items of its list.
/// Returns `None` if that does not make the line valid.
fn with_quotes(line: &str) -> Option<String> {
    let (name, value) = line.split('#').next()?.split_once('=')?;
    let quoted = |text: &str| format!("\"{}\"", text.trim());
    let value = match value.trim().strip_prefix('[').and_then(|list| list.strip_suffix(']')) {
        Some(list) => format!("[{}]", list.split(',').map(quoted).collect::<Vec<_>>().join(", ")),
        None => quoted(value),
    };

    let corrected = format!("{} = {value}", name.trim());
    let is_valid = |line: &str| DeTable::parse(line).is_ok();
    let is_correct =
        !is_valid(line) && is_valid(&corrected) && !contains_secret(corrected.as_ref());
    is_correct.then_some(corrected)
}

fn words_of(name: &str, value: &DeValue, known: &Command) -> Result<Vec<OsString>, String> {
    let Some(arg) = known.get_arguments().find(|arg| name_of(arg) == name) else {
        let similar = similar_name(name, known.get_arguments().map(name_of));
        let advice =
            similar.map(|similar| format!("; did you mean {similar}?")).unwrap_or_default();
        return Err(format!("unknown setting {name}{advice}"));
    };

    let words = match value {
        DeValue::Array(items) if matches!(arg.get_action(), ArgAction::Append) => {
            items.iter().map(|item| word_of(item.get_ref(), arg)).collect()
        }
        value => word_of(value, arg).map(|word| vec![word]),
    };
    let checked = words.and_then(|words| check_words(known, name, &words).map(|()| words));
    checked.map_err(|why| format!("{name}: {why}"))
}

/// Converts a value to the form that it has on the command line.
fn word_of(value: &DeValue, arg: &Arg) -> Result<OsString, String> {
    let parsed = arg.get_value_parser().type_id();
    let is_switch = parsed == TypeId::of::<bool>();
    let is_number = [TypeId::of::<u64>(), TypeId::of::<f64>(), TypeId::of::<Duration>()]
        .iter()
        .any(|id| parsed == *id);

    match value {
        DeValue::String(text) => Ok(text.to_string().into()),
        DeValue::Boolean(on) if is_switch => Ok(on.to_string().into()),
        DeValue::Integer(number) if is_number => Ok(number.to_string().into()),
        DeValue::Float(number) if is_number => Ok(number.to_string().into()),
        other => {
            let expected = match (is_switch, is_number) {
                (true, _) => "true or false",
                (_, true) => "a number, or a text in quotes",
                _ => "a text in quotes",
            };
            Err(format!("expected {expected}, not the type {}", other.type_str()))
        }
    }
}

/// Returns the known name that the user probably meant by `name`.
pub fn similar_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let candidates = known.map(|other| (strsim::jaro_winkler(name, other), other));
    let (similarity, nearest) = candidates.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (similarity >= MIN_SIMILARITY).then_some(nearest)
}

#[cfg(test)]
mod tests {
    use super::super::settings_command;
    use super::*;

    fn check(text: &str, expect: &[(&str, &[&str])], errors: &[(usize, &str)]) {
        let (values, found) = parse(text, &settings_command());
        let expect: Values = expect
            .iter()
            .map(|(name, words)| ((*name).to_owned(), words.iter().map(OsString::from).collect()))
            .collect();
        assert_eq!(values, expect, "{text:?}");
        assert_eq!(found.len(), errors.len(), "{text:?}: {found:?}");
        for ((line, why), (expected_line, part)) in found.iter().zip(errors) {
            assert!(line == expected_line && why.contains(part), "{text:?}: line {line}: {why}");
        }
    }

    #[test]
    fn file_has_one_key_for_each_setting() {
        check("", &[], &[]);
        check("name = \"a\" # comment\n", &[("name", &["a"])], &[]);
        check("join = \"a:1,b:2\"", &[("join", &["a:1,b:2"])], &[]);

        check("join = [\"a:1\", \"b:2\"]", &[("join", &["a:1", "b:2"])], &[]);
        check(
            "external-signer-arg = [\"-k\", \"x,y\"]",
            &[("external-signer-arg", &["-k", "x,y"])],
            &[],
        );
        check(
            "worker-heartbeat = 7\nscrub-rate = 0\ntrace-ratio = 0.5\nmetrics-tls = true",
            &[
                ("metrics-tls", &["true"]),
                ("scrub-rate", &["0"]),
                ("trace-ratio", &["0.5"]),
                ("worker-heartbeat", &["7"]),
            ],
            &[],
        );
    }

    #[test]
    fn errors_name_the_line_and_what_is_expected() {
        let name: &[(&str, &[&str])] = &[("name", &["a"])];
        check("name = \"a\"\n\nlisten-adr = \"x\"", name, &[(3, "did you mean listen-addr?")]);
        check("name = \"a\"\nlisten_addr = \"x\"", name, &[(2, "did you mean listen-addr?")]);
        check("qqq = 1", &[], &[(1, "unknown setting qqq")]);
        check("[member]\nname = \"a\"", &[], &[(1, "unknown setting member")]);

        check("name = true", &[], &[(1, "name: expected a text in quotes, not the type boolean")]);
        check("name = [\"a\"]", &[], &[(1, "not the type array")]);
        check("scrub-rate = true", &[], &[(1, "scrub-rate: expected a number")]);
        check("\nlisten-addr = \"host\"", &[], &[(2, "listen-addr: expected IP:PORT")]);
        check("scrub-interval = \"soon\"", &[], &[(1, "scrub-interval: expected a duration")]);
        check("name = \"a b\"", &[], &[(1, "name: \"a b\": give 1 to")]);
        check(
            "advertise-addr = \"host\"",
            &[],
            &[(1, "advertise-addr: invalid endpoint \"host\": it has no port")],
        );
        check(
            "snapshot-rate = 9",
            &[],
            &[(1, "snapshot-rate: expected 0 for no limit, or at least 64KiB")],
        );
        check(
            "join = [\"a:1\", \"b\"]",
            &[],
            &[(1, "join: invalid endpoint \"b\": it has no port")],
        );
        check("log = \"raft_kv=loud\"\nname = \"a\"", name, &[(1, "log: ")]);

        // All errors are reported, in the order of the file.
        check(
            "worker-heartbeat = \"1h\"\nbad = 1\n",
            &[],
            &[(1, "from 1s to 5m"), (2, "unknown setting bad")],
        );

        check("name = \"a\"\nname = \"b\"", &[], &[(2, "duplicate key")]);
        check("\nname = node1 # here", &[], &[(2, "a text needs quotes: name = \"node1\"")]);
        check("listen-addr = 10.0.0.1:2380", &[], &[(1, "listen-addr = \"10.0.0.1:2380\"")]);
        check("join = [a:1, 10.0.0.1:2]", &[], &[(1, "join = [\"a:1\", \"10.0.0.1:2\"]")]);
    }

    #[test]
    fn secrets_are_not_repeated() {
        let token = format!("RAFTKV-1-{}-{}", "a".repeat(52), "b".repeat(40));
        let (values, errors) = parse(&format!("token-file = \"{token}\""), &settings_command());
        assert!(
            values.is_empty() && errors[0].1.contains("expected the name of a file"),
            "{errors:?}"
        );
        assert!(!errors[0].1.contains("aaaa"), "{errors:?}");
        let (_, errors) = parse(&format!("token-file = {token}"), &settings_command());
        assert!(!errors.is_empty() && !format!("{errors:?}").contains("aaaa"), "{errors:?}");
    }
}
