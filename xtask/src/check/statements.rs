//! Finds several assignments that are packed into one statement.

use super::finding::Finding;
use super::source::{Token, is_test_file, production};

/// Reports each `(a, b) = (x, y)` in the product. `code` is the text without comments and strings.
pub fn packed(path: &str, code: &str) -> Vec<Finding> {
    if is_test_file(path) || !path.starts_with("raft-kv") {
        return vec![];
    }
    let tokens = production(code);
    let is_packed = |at: &usize| {
        tokens[*at].text == ")"
            && tokens[at + 1].text == "="
            && is_tuple(&tokens[at + 2..])
            && !is_named(&tokens[..*at])
    };
    let found = (0..tokens.len().saturating_sub(2)).filter(is_packed);
    found.map(|at| Finding::new(path, tokens[at].line, "write one statement for each assignment")).collect()
}

/// Whether the tokens end in the type or the pattern of a single name.
fn is_named(tokens: &[Token]) -> bool {
    let before = tokens.windows(2).rev().find(|pair| pair[1].text == "(");
    before.is_some_and(|pair| matches!(pair[0].text, ":" | "@"))
}

/// Whether the tokens begin with a tuple that ends a statement.
fn is_tuple(tokens: &[Token]) -> bool {
    let mut depth = 0;
    let mut has_comma = false;
    for pair in tokens.windows(2) {
        match pair[0].text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            "," => has_comma |= depth == 1,
            _ => {}
        }
        if depth == 0 {
            return has_comma && pair[0].text == ")" && matches!(pair[1].text, ";" | ",");
        }
    }
    false
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_assignments_of_tuples_are_found() {
        let count = |code| super::packed("raft-kv/src/a.rs", code).len();
        assert_eq!(count("let (a, b) = (f(1), 2); (a, b) = (3, 4);"), 2);
        assert_eq!(count("let (a, b) = f(1, 2); let (Some(a), Some(b)) = (a, b) else { return };"), 0);
    }
}
