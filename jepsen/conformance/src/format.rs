//! Formats differences as short text, and derives the kind of a difference.

use crate::request::ApiResponse;
use crate::watches::{WatchItem, WatchItems};

/// Runs of one character are printed in full up to this length.
const MAX_RUN: usize = 24;

/// Describes the first watch whose events differ.
pub fn watch_difference(etcd: &WatchItems, ours: &WatchItems) -> Option<String> {
    for id in etcd.keys().chain(ours.keys()) {
        let nothing = Vec::new();
        let (left, right) = (etcd.get(id).unwrap_or(&nothing), ours.get(id).unwrap_or(&nothing));
        if left == right {
            continue;
        }

        let at = left.iter().zip(right).take_while(|(a, b)| a == b).count();
        let show = |items: &[WatchItem]| {
            let shown_items: Vec<String> =
                items.iter().skip(at).take(2).map(|item| format!("{item:?}")).collect();
            format!("({} lines) {}", items.len(), shown_items.join(", "))
        };
        return Some(format!(
            "    watch {id}, from line {at}:\n    etcd: {}\n    ours: {}",
            show(left),
            show(right)
        ));
    }
    None
}

/// An error as its code and text; `done` for a response without an error.
pub fn error_text(response: &ApiResponse) -> String {
    match response {
        ApiResponse::Error { code, text } => format!("{code} {}", abbreviate(text, 80)),
        _ => "done".to_owned(),
    }
}

/// The kind of a difference between two responses.
pub fn difference_kind(etcd: &ApiResponse, ours: &ApiResponse, shown: &str) -> String {
    match (etcd, ours) {
        (ApiResponse::Error { .. }, _) | (_, ApiResponse::Error { .. }) => {
            format!("etcd [{}] ours [{}]", error_text(etcd), error_text(ours))
        }
        _ => abbreviate(&without_values(shown), 90),
    }
}

/// `text` without words that contain digits or quotes.
pub fn without_values(text: &str) -> String {
    let words = text
        .split_whitespace()
        .filter(|word| !word.chars().any(|c| c.is_ascii_digit() || c == '"'));
    words.collect::<Vec<_>>().join(" ")
}

/// Shortens `text` to `max_chars` characters. A long run of one character, as in a large value, is
/// replaced by its length.
pub fn abbreviate(text: &str, max_chars: usize) -> String {
    let mut short = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|letter| letter != first).unwrap_or(rest.len());
        if end > MAX_RUN {
            short.push_str(&format!("[{first}; {end}]"));
        } else {
            short.push_str(&rest[..end]);
        }
        rest = &rest[end..];
    }

    match short.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &short[..end]),
        None => short,
    }
}
