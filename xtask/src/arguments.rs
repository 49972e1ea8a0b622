//! A minimal command line parser for flags and options with a value. It rejects unknown arguments.

use std::collections::BTreeMap;

/// The parsed arguments of a command.
#[derive(Debug, Default)]
pub struct Arguments {
    flags: Vec<String>,
    values: BTreeMap<String, String>,
}

impl Arguments {
    /// Parses `args`. Rejects everything that is neither in `flags` nor in `options`, and repeated
    /// options.
    pub fn parse(args: &[String], flags: &[&str], options: &[&str]) -> Result<Self, String> {
        let mut parsed = Self::default();
        let mut args = args.iter();
        while let Some(word) = args.next() {
            let (name, inline) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (word.as_str(), None),
            };

            if flags.contains(&name) && inline.is_none() {
                parsed.flags.push(name.to_owned());
            } else if options.contains(&name) {
                let value = inline.or_else(|| args.next().cloned());
                let value = value
                    .filter(|value| !value.is_empty())
                    .ok_or(format!("{name} needs a value"))?;
                if parsed.values.insert(name.to_owned(), value).is_some() {
                    return Err(format!("{name} is given more than once"));
                }
            } else {
                return Err(format!("unknown argument {word:?}; see `cargo xtask help`"));
            }
        }

        Ok(parsed)
    }

    /// Whether the flag was given.
    pub fn flag(&self, name: &str) -> bool {
        self.flags.iter().any(|flag| flag == name)
    }

    /// The value of the option, if given.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// The value of the option as a number, or `default`.
    pub fn number(&self, name: &str, default: u64) -> Result<u64, String> {
        match self.value(name) {
            None => Ok(default),
            Some(word) => word.parse().map_err(|_| format!("{name} takes a number, not {word:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expect: Result<(bool, Option<&str>), &str>) {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let result = Arguments::parse(&args, &["--check"], &["--dir"]);
        match expect {
            Ok((flag, value)) => {
                let parsed = result.unwrap();
                assert_eq!(parsed.flag("--check"), flag, "{line}");
                assert_eq!(parsed.value("--dir"), value, "{line}");
            }
            Err(part) => assert!(result.unwrap_err().contains(part), "{line}"),
        }
    }

    #[test]
    fn flags_and_values_are_parsed() {
        check("", Ok((false, None)));
        check("--check --dir d", Ok((true, Some("d"))));
        check("--dir=d", Ok((false, Some("d"))));
        check("--dir", Err("needs a value"));
        check("--dir=", Err("needs a value"));
        check("--dir a --dir b", Err("more than once"));
        check("--chekc", Err("unknown argument"));
        check("--check=yes", Err("unknown argument"));
        check("stray", Err("unknown argument"));
    }

    #[test]
    fn numbers_are_checked() {
        let args = ["--seeds".to_owned(), "many".to_owned()];
        let parsed = Arguments::parse(&args, &[], &["--seeds"]).unwrap();
        assert!(parsed.number("--seeds", 1).unwrap_err().contains("takes a number"));
        assert_eq!(parsed.number("--start", 7), Ok(7));
    }
}
