//! Replaces the variables in a Compose file, by the rules of the [Compose
//! Specification](https://docs.docker.com/reference/compose-file/interpolation/).

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::ffi::OsString;
use std::path::Path;

use serde_yaml_ng::Value;

/// The variables that a Compose file can use.
#[derive(Default)]
pub struct Variables {
    pub values: BTreeMap<String, String>,
    /// The variables that were used without being set. Each was replaced with an empty string.
    pub missing: BTreeSet<String>,
}

impl Variables {
    /// Reads the variables from the environment and from the file `.env` in `dir`. The environment
    /// takes precedence.
    pub fn read(dir: &Path) -> Result<Self, String> {
        let mut values = match dotenvy::from_path_iter(dir.join(".env")) {
            Ok(pairs) => {
                pairs.collect::<Result<BTreeMap<_, _>, _>>().map_err(|error| error.to_string())?
            }
            // The file is optional.
            Err(_) => BTreeMap::new(),
        };

        let text = |word: OsString| word.into_string().ok();
        values.extend(env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?))));
        Ok(Self { values, missing: BTreeSet::new() })
    }

    /// Replaces the variables in all values of a document. Keys stay as they are.
    pub fn replace_all(&mut self, yaml: &mut Value) -> Result<(), String> {
        match yaml {
            Value::String(text) => *text = self.replace(text)?,
            Value::Sequence(items) => {
                items.iter_mut().try_for_each(|item| self.replace_all(item))?
            }
            Value::Mapping(pairs) => {
                pairs.values_mut().try_for_each(|value| self.replace_all(value))?
            }
            _ => {}
        }
        Ok(())
    }

    fn replace(&mut self, text: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = text;

        while let Some((before, after)) = rest.split_once('$') {
            out.push_str(before);
            rest = if let Some(after) = after.strip_prefix('$') {
                out.push('$');
                after
            } else if let Some(after) = after.strip_prefix('{') {
                let end = closing_brace(after).ok_or_else(|| invalid(text))?;
                out.push_str(&self.evaluate(&after[..end])?);
                &after[end + 1..]
            } else {
                let (name, after) = split_name(after);
                match name {
                    "" => out.push('$'),
                    name => out.push_str(&self.value(name)),
                }
                after
            };
        }

        out.push_str(rest);
        Ok(out)
    }

    /// Evaluates the text between the braces of `${…}`.
    fn evaluate(&mut self, expression: &str) -> Result<String, String> {
        let (name, operation) = split_name(expression);
        let value = self.values.get(name).cloned();
        let (value, operation) = match operation.strip_prefix(':') {
            // After a colon, an empty value counts as missing.
            Some(operation) if !operation.is_empty() => {
                (value.filter(|text| !text.is_empty()), operation)
            }
            _ => (value, operation),
        };

        match (value, operation.chars().next()) {
            _ if name.is_empty() => Err(invalid(expression)),
            (_, None) => Ok(self.value(name)),
            (Some(value), Some('-' | '?')) => Ok(value),
            (None, Some('-')) | (Some(_), Some('+')) => self.replace(&operation[1..]),
            (None, Some('+')) => Ok(String::new()),
            (None, Some('?')) => {
                Err(format!("the variable {name} is required: {}", self.replace(&operation[1..])?))
            }
            _ => Err(invalid(expression)),
        }
    }

    fn value(&mut self, name: &str) -> String {
        self.values.get(name).cloned().unwrap_or_else(|| {
            self.missing.insert(name.to_owned());
            String::new()
        })
    }
}

fn invalid(text: &str) -> String {
    format!("{text:?} does not name a variable correctly; write $$ for a dollar sign")
}

/// Splits a text after the name with which it begins. The name can be empty.
fn split_name(text: &str) -> (&str, &str) {
    let is_part = |symbol: char| symbol.is_ascii_alphanumeric() || symbol == '_';
    let end = text.find(|symbol| !is_part(symbol)).unwrap_or(text.len());
    text.split_at(if text.starts_with(|first: char| first.is_ascii_digit()) { 0 } else { end })
}

/// Returns the position of the brace that closes an expression. Expressions can be nested.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (at, symbol) in text.char_indices() {
        match symbol {
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            '{' if text[..at].ends_with('$') => depth += 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replace(text: &str) -> (Result<String, String>, Vec<String>) {
        let values = [("SET", "value"), ("EMPTY", ""), ("A_1", "one")];
        let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let mut variables = Variables { values, missing: BTreeSet::new() };
        (variables.replace(text), variables.missing.into_iter().collect())
    }

    #[test]
    fn variables_are_replaced_by_the_rules_of_compose() {
        for (text, expected) in [
            ("no variable", "no variable"),
            ("$SET, ${SET}", "value, value"),
            ("$A_1-x ${A_1}x", "one-x onex"),
            ("$$SET $${SET} $$$SET", "$SET ${SET} $value"),
            ("costs $5 or 5$", "costs $5 or 5$"),
            ("${SET:-x} ${EMPTY:-x} ${UNSET:-x}", "value x x"),
            ("${SET-x} ${EMPTY-x} ${UNSET-x}", "value  x"),
            ("${SET:+x} ${EMPTY:+x} ${UNSET:+x}", "x  "),
            ("${SET+x} ${EMPTY+x} ${UNSET+x}", "x x "),
            ("${SET:?why} ${SET?why} ${EMPTY?why}", "value value "),
            ("${UNSET:-${SET}} ${UNSET-$SET} ${UNSET:-${UNSET:-x}y}", "value value xy"),
            ("${UNSET:-} ${UNSET:-a:-b?c} ${SET:-${UNSET:?why}}", " a:-b?c value"),
        ] {
            assert_eq!(replace(text), (Ok(expected.to_owned()), vec![]), "{text}");
        }
        let unset = vec!["B".to_owned(), "UNSET".to_owned()];
        assert_eq!(replace("<$UNSET${B}$EMPTY>"), (Ok("<>".to_owned()), unset));
    }

    #[test]
    fn missing_and_invalid_variables_are_rejected() {
        for (text, part) in [
            ("${UNSET:?set it to $SET}", "UNSET is required: set it to value"),
            ("${UNSET?}", "UNSET is required"),
            ("${EMPTY:?}", "EMPTY is required"),
            ("${", "write $$"),
            ("${SET", "write $$"),
            ("${}", "write $$"),
            ("${:-x}", "write $$"),
            ("${ SET}", "write $$"),
            ("${SET:}", "write $$"),
            ("${SET/a/b}", "write $$"),
            ("${1}", "write $$"),
        ] {
            let why = replace(text).0.unwrap_err();
            assert!(why.contains(part), "{text}: {why}");
        }
    }
}
