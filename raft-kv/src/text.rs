//! Builds the texts of errors and alerts.

use raft_kv_types::NodeId;

/// A node's name followed by its ID, because names are not unique.
pub(crate) fn named(name: &str, id: NodeId) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

/// The longest beginning of `text` that has whole characters and at most `max_bytes`.
pub(crate) fn shortened(text: &str, max_bytes: usize) -> &str {
    let end = (0..=text.len().min(max_bytes)).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_are_not_split() {
        assert_eq!(
            [0, 1, 2, 3, 9].map(|max_bytes| shortened("aü", max_bytes)),
            ["", "a", "a", "aü", "aü"]
        );
    }
}
