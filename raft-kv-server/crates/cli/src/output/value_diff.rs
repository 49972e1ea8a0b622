//! Describes the difference between two values for a human reader. JSON is compared field by field,
//! and text line by line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv::history::KeyChange;
use serde_json::value::RawValue;
use serde_json::{Value, from_str};
use similar::{DiffTag, TextDiff};

use super::state_keys::shown_value;
use crate::bytes_arg::escape;
use crate::output::lease_text;

/// The maximum number of parts that are shown for one key.
pub const MAX_PARTS: usize = 50;
/// JSON that is nested more deeply is compared as a whole.
const MAX_DEPTH: usize = 16;
/// The maximum number of characters that are shown of a value or a part of it.
const MAX_CHARS: usize = 200;
/// The number of characters that are shown before the first difference in a long value.
const CONTEXT_CHARS: usize = 40;
/// After this time, the line diff settles for a coarser result.
const LINE_DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// A part that differs between two values. The old and the new text are escaped and shortened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// The path of a field in jq's notation, or a line number. Empty for the whole value.
    pub location: String,
    /// Whether the part is a line of text.
    pub is_line: bool,
    /// `None` if the part was added.
    pub old: Option<String>,
    /// `None` if the part was removed.
    pub new: Option<String>,
}

impl Part {
    fn new(location: String, old: Option<String>, new: Option<String>) -> Self {
        let common = |(old, new): (&String, &String)| {
            old.chars().zip(new.chars()).take_while(|(a, b)| a == b).count()
        };
        let common = old.as_ref().zip(new.as_ref()).map_or(0, common);

        // If the first difference would be cut off, start shortly before it.
        let start = if common + CONTEXT_CHARS > MAX_CHARS { common - CONTEXT_CHARS } else { 0 };
        let [old, new] = [old, new].map(|text| text.map(|text| shorten(&text, start)));
        Self { location, is_line: false, old, new }
    }
}

/// Returns at most [`MAX_CHARS`] characters from `start` on, with an ellipsis for each omitted end.
fn shorten(text: &str, start: usize) -> String {
    let mut rest = text.chars().skip(start);
    let text: String = rest.by_ref().take(MAX_CHARS).collect();
    let mark = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{text}{}", mark(start > 0), mark(rest.next().is_some()))
}

/// The effect of a change on its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeKind {
    Created,
    Changed,
    Deleted,
}

impl ChangeKind {
    pub fn of(change: &KeyChange) -> Self {
        match (&change.old, &change.new) {
            (_, None) => Self::Deleted,
            (None, Some(new)) if new.version == 1 || !change.compacted => Self::Created,
            _ => Self::Changed,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Deleted => "deleted",
        }
    }
}

/// Returns the parts of the value that a change modified, and the lease if it changed too. The list
/// may be cut off once it exceeds [`MAX_PARTS`].
pub fn parts_of(change: &KeyChange) -> Vec<Part> {
    let [old, new] = [&change.old, &change.new].map(|kv| kv.as_ref().map(shown_value));
    let mut parts = parts(old.as_deref(), new.as_deref());

    if let Some((old, new)) =
        change.old.as_ref().zip(change.new.as_ref()).filter(|(old, new)| old.lease != new.lease)
    {
        let [old, new] = [old.lease, new.lease].map(|id| (id != 0).then(|| lease_text(id)));
        parts.push(Part { location: "lease".into(), is_line: false, old, new });
    }
    parts
}

/// Returns the parts that differ. `None` stands for a key that does not exist.
fn parts(old: Option<&[u8]>, new: Option<&[u8]>) -> Vec<Part> {
    let mut parts = Vec::new();
    if let (Some(Ok(old)), Some(Ok(new))) = (old.map(str::from_utf8), new.map(str::from_utf8)) {
        add_fields("", 0, (old, new), &mut parts);
        // Fall back to lines if the values are not JSON, or differ only in their formatting.
        if parts.is_empty() && [old, new].iter().any(|text| text.trim_end().contains('\n')) {
            add_lines(old, new, &mut parts);
        }
    }

    if parts.is_empty() && old != new {
        parts.push(Part::new(String::new(), old.map(escape), new.map(escape)));
    }
    parts
}

/// If both texts are JSON objects, or both are arrays, adds the fields that differ and returns
/// true. Fields are compared as text, because parsing a number may lose digits.
fn add_fields(path: &str, depth: usize, (old, new): (&str, &str), parts: &mut Vec<Part>) -> bool {
    type Object<'a> = BTreeMap<String, &'a RawValue>;
    let mut add = |step: &dyn Fn() -> String, old: Option<&&RawValue>, new: Option<&&RawValue>| {
        let [old, new] = [old, new].map(|value| value.map(|value| value.get()));
        if old == new || parts.len() > MAX_PARTS {
            return;
        }

        let path = shorten(&format!("{path}{}", step()), 0);
        let is_compared_by_field = old
            .zip(new)
            .is_some_and(|both| depth < MAX_DEPTH && add_fields(&path, depth + 1, both, parts));
        if !is_compared_by_field {
            // A line break in JSON cannot be part of a string, so joining the lines is safe.
            let one_line = |text: &str| text.lines().map(str::trim).collect();
            parts.push(Part::new(path, old.map(one_line), new.map(one_line)));
        }
    };

    if let (Ok(old), Ok(new)) = (from_str::<Object>(old), from_str::<Object>(new)) {
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let is_word =
                !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            let step = || {
                if is_word {
                    format!(".{name}")
                } else {
                    format!(".{}", Value::from(name.as_str()))
                }
            };
            add(&step, old.get(name), new.get(name));
        }
    } else if let (Ok(old), Ok(new)) =
        (from_str::<Vec<&RawValue>>(old), from_str::<Vec<&RawValue>>(new))
    {
        let start = if path.is_empty() { "." } else { "" };
        for index in 0..old.len().max(new.len()) {
            add(&|| format!("{start}[{index}]"), old.get(index), new.get(index));
        }
    } else {
        return false;
    }
    true
}

fn add_lines(old: &str, new: &str, parts: &mut Vec<Part>) {
    let [old, new] = [old, new].map(|text| text.split('\n').collect::<Vec<_>>());
    let diff = TextDiff::configure().timeout(LINE_DIFF_TIMEOUT).diff_slices(&old, &new);
    for (tag, removed, added) in diff.ops().iter().map(|op| op.as_tag_tuple()) {
        if tag == DiffTag::Equal {
            continue;
        }
        for offset in
            (0..removed.len().max(added.len())).take((MAX_PARTS + 1).saturating_sub(parts.len()))
        {
            let line = |lines: &[&str]| lines.get(offset).map(|line| escape(line.as_bytes()));
            let number =
                1 + offset + if offset < added.len() { added.start } else { removed.start };
            let part = Part::new(
                format!("line {number}"),
                line(&old[removed.clone()]),
                line(&new[added.clone()]),
            );
            parts.push(Part { is_line: true, ..part });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(old: &str, new: &str, expect: &[&str]) {
        let side = |text: &Option<String>| text.clone().unwrap_or("-".into());
        let found = parts(Some(old.as_bytes()), Some(new.as_bytes()));
        let changed_parts: Vec<_> = found
            .iter()
            .map(|difference| {
                format!(
                    "{}|{}|{}",
                    difference.location,
                    side(&difference.old),
                    side(&difference.new)
                )
            })
            .collect();
        assert_eq!(changed_parts, expect);
    }

    #[test]
    fn json_is_compared_by_fields() {
        check(
            r#"{"replicas":3,"env":{"A":"1","a b":true},"ports":[80]}"#,
            r#"{"ports":[80,443],"env":{"A":"1"},"replicas":5}"#,
            &[r#".env."a b"|true|-"#, ".ports[1]|-|443", ".replicas|3|5"],
        );
        check(
            "[12345678901234567890123,1]",
            "[12345678901234567890124,1]",
            &[".[0]|12345678901234567890123|12345678901234567890124"],
        );
        check("[1]", "[2]", &[".[0]|1|2"]);
        check("[1]", "{}", &["|[1]|{}"]);
        check(r#"{"a":1}"#, r#"{"a": 1}"#, &[r#"|{"a":1}|{"a": 1}"#]);
    }

    #[test]
    fn text_is_compared_by_lines() {
        check("a\nb\nc\n", "a\nB\nc\nd\n", &["line 2|b|B", "line 4|-|d"]);
        check("1", "2", &["|1|2"]);
        check("1", "1", &[]);
    }

    #[test]
    fn the_result_is_small_for_any_values() {
        let name = "n".repeat(1000);
        let json = |depth: usize, digit: &str| {
            format!(
                "{}[{}0]{}",
                format!("{{\"{name}\":").repeat(depth),
                format!("{digit},").repeat(1000),
                "}".repeat(depth)
            )
        };
        for (old, new) in [
            (json(10, "1"), json(10, "2")),
            (json(500, "1"), json(500, "2")),
            ("1\n".repeat(500), "2\n".repeat(500)),
        ] {
            let changed_parts = parts(Some(old.as_bytes()), Some(new.as_bytes()));
            assert!((1..=MAX_PARTS + 1).contains(&changed_parts.len()));
            assert!(
                changed_parts.iter().all(|part| part.location.chars().count() <= MAX_CHARS + 1)
            );
        }
    }

    #[test]
    fn long_values_are_shown_where_they_differ() {
        let (before, after) = ("x".repeat(1000), "y".repeat(1000));
        let shown = |middle| {
            format!(
                "…{}{middle}{}…",
                &before[..CONTEXT_CHARS],
                &after[..MAX_CHARS - CONTEXT_CHARS - 1]
            )
        };
        check(
            &format!("{before}1{after}"),
            &format!("{before}2{after}"),
            &[&format!("|{}|{}", shown(1), shown(2))],
        );
    }
}
