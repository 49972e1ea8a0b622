//! The difference between two values, for people. JSON is compared field by field and text line by line.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use similar::{DiffTag, TextDiff};

use crate::bytes_arg::escape;

/// The most characters that are shown of a value or a part of it.
const MAX_CHARS: usize = 200;
/// The characters that are shown before the first difference in a long value.
const CONTEXT_CHARS: usize = 40;
/// After this time, the comparison of lines gives a coarser result.
const LINE_DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// A part that differs between two values. Its texts are escaped and shortened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// The path of a field as in jq, or the number of a line. Empty for the whole value.
    pub place: String,
    /// `None` if the part was added.
    pub old: Option<String>,
    /// `None` if the part was removed.
    pub new: Option<String>,
}

impl Part {
    fn new(place: String, old: Option<String>, new: Option<String>) -> Self {
        let common =
            |(old, new): (&String, &String)| old.chars().zip(new.chars()).take_while(|(a, b)| a == b).count();
        let common = old.as_ref().zip(new.as_ref()).map_or(0, common);
        let start = if common + CONTEXT_CHARS > MAX_CHARS { common - CONTEXT_CHARS } else { 0 };
        let [old, new] = [old, new].map(|text| text.map(|text| shorten(&text, start)));
        Self { place, old, new }
    }
}

/// At most [`MAX_CHARS`] characters from `start` on, with marks for the missing ones.
pub fn shorten(text: &str, start: usize) -> String {
    let mut rest = text.chars().skip(start);
    let shown: String = rest.by_ref().take(MAX_CHARS).collect();
    let mark = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{shown}{}", mark(start > 0), mark(rest.next().is_some()))
}

/// The parts that differ. `None` stands for a key that does not exist.
pub fn parts(old: Option<&[u8]>, new: Option<&[u8]>) -> Vec<Part> {
    let mut parts = Vec::new();
    if let Some((old, new)) = old.zip(new) {
        let json =
            |bytes| serde_json::from_slice::<Value>(bytes).ok().filter(|it| it.is_object() || it.is_array());
        if let Some((old, new)) = json(old).zip(json(new)) {
            add_fields(String::new(), Some(&old), Some(&new), &mut parts);
        }
        // Equal fields can be written differently.
        if let (true, Ok(old), Ok(new)) = (parts.is_empty(), str::from_utf8(old), str::from_utf8(new))
            && [old, new].iter().any(|text| text.trim_end().contains('\n'))
        {
            add_lines(old, new, &mut parts);
        }
    }
    if parts.is_empty() && old != new {
        parts.push(Part::new(String::new(), old.map(escape), new.map(escape)));
    }
    parts
}

fn add_fields(path: String, old: Option<&Value>, new: Option<&Value>, parts: &mut Vec<Part>) {
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let is_word =
                    !name.is_empty() && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
                let step = if is_word { name.clone() } else { Value::from(name.as_str()).to_string() };
                add_fields(format!("{path}.{}", shorten(&step, 0)), old.get(name), new.get(name), parts);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            let start = if path.is_empty() { "." } else { &path };
            for index in 0..old.len().max(new.len()) {
                add_fields(format!("{start}[{index}]"), old.get(index), new.get(index), parts);
            }
        }
        _ => parts.push(Part::new(path, old.map(Value::to_string), new.map(Value::to_string))),
    }
}

fn add_lines(old: &str, new: &str, parts: &mut Vec<Part>) {
    let [old, new] = [old, new].map(|text| text.split('\n').collect::<Vec<_>>());
    let diff = TextDiff::configure().timeout(LINE_DIFF_TIMEOUT).diff_slices(&old, &new);
    for (tag, removed, added) in diff.ops().iter().map(|op| op.as_tag_tuple()) {
        if tag == DiffTag::Equal {
            continue;
        }
        for offset in 0..removed.len().max(added.len()) {
            let line = |lines: &[&str]| lines.get(offset).map(|line| escape(line.as_bytes()));
            let number = 1 + offset + if offset < added.len() { added.start } else { removed.start };
            parts.push(Part::new(
                format!("line {number}"),
                line(&old[removed.clone()]),
                line(&new[added.clone()]),
            ));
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
        let found: Vec<_> =
            found.iter().map(|it| format!("{}|{}|{}", it.place, side(&it.old), side(&it.new))).collect();
        assert_eq!(found, expect);
    }

    #[test]
    fn json_is_compared_by_fields() {
        check(
            r#"{"replicas":3,"env":{"A":"1","a b":true},"ports":[80]}"#,
            r#"{"ports":[80,443],"env":{"A":"1"},"replicas":5}"#,
            &[r#".env."a b"|true|-"#, ".ports[1]|-|443", ".replicas|3|5"],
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
    fn long_values_are_shown_where_they_differ() {
        let (before, after) = ("x".repeat(1000), "y".repeat(1000));
        let shown = |middle| {
            format!("…{}{middle}{}…", &before[..CONTEXT_CHARS], &after[..MAX_CHARS - CONTEXT_CHARS - 1])
        };
        check(
            &format!("{before}1{after}"),
            &format!("{before}2{after}"),
            &[&format!("|{}|{}", shown(1), shown(2))],
        );
    }
}
