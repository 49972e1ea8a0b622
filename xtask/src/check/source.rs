//! Replaces comments and strings in Rust source with spaces, and splits the rest into the tokens
//! that the rules need. This is not a parser; it only handles what could mislead a text search.

/// Replaces comments, strings and character literals with spaces. Line breaks stay.
pub fn strip(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = bytes.to_vec();
    let mut at = 0;
    while at < bytes.len() {
        // Find the end of the comment or literal that starts here, if there is one.
        let rest = &bytes[at..];
        let end = if rest.starts_with(b"//") {
            at + rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len())
        } else if rest.starts_with(b"/*") {
            block_comment(bytes, at)
        } else if let Some((open, hashes)) = raw_string(bytes, at) {
            let close: Vec<u8> =
                std::iter::once(b'"').chain(std::iter::repeat_n(b'#', hashes)).collect();
            let found = bytes[open..].windows(close.len()).position(|window| window == close);
            found.map_or(bytes.len(), |found| open + found + close.len())
        } else if rest[0] == b'"' {
            quoted(bytes, at, b'"')
        } else if rest[0] == b'\'' && is_char_literal(rest) {
            quoted(bytes, at, b'\'')
        } else {
            at += 1;
            continue;
        };

        for byte in &mut out[at..end] {
            if *byte != b'\n' {
                *byte = b' ';
            }
        }
        at = end;
    }

    // Only whole characters were replaced, so the conversion loses nothing.
    String::from_utf8_lossy(&out).into_owned()
}

/// Returns the end of the block comment that starts at `start`. Block comments can be nested.
fn block_comment(bytes: &[u8], start: usize) -> usize {
    let mut depth = 0;

    let mut at = start;
    while at < bytes.len() {
        if bytes[at..].starts_with(b"/*") {
            depth += 1;
            at += 2;
        } else if bytes[at..].starts_with(b"*/") {
            depth -= 1;
            at += 2;
            if depth == 0 {
                return at;
            }
        } else {
            at += 1;
        }
    }
    bytes.len()
}

/// If a raw string starts at `at`, returns the position of its content and its number of `#` signs.
fn raw_string(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let inside_word = at > 0 && (bytes[at - 1].is_ascii_alphanumeric() || bytes[at - 1] == b'_');
    if bytes[at] != b'r' || (inside_word && !matches!(bytes[at - 1], b'b' | b'c')) {
        return None;
    }

    let hashes = bytes[at + 1..].iter().take_while(|byte| **byte == b'#').count();
    (bytes.get(at + 1 + hashes) == Some(&b'"')).then_some((at + 2 + hashes, hashes))
}

/// Returns the end of the string or character literal that starts at `at`.
fn quoted(bytes: &[u8], at: usize, quote: u8) -> usize {
    let mut at = at + 1;
    while at < bytes.len() {
        match bytes[at] {
            b'\\' => at += 2,
            byte if byte == quote => return at + 1,
            _ => at += 1,
        }
    }
    bytes.len()
}

/// Whether the quote begins a character literal and not a lifetime.
fn is_char_literal(rest: &[u8]) -> bool {
    match rest.get(1) {
        Some(b'\\') => true,
        Some(byte) if *byte >= 0x80 => true,
        Some(_) => rest.get(2) == Some(&b'\''),
        None => false,
    }
}

/// A token: a word, `::`, or any other single character.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token<'a> {
    /// Its line, beginning with 1.
    pub line: usize,
    /// Its text.
    pub text: &'a str,
    /// The number of inline modules that enclose the token. Only [`production`] sets this field.
    pub modules: usize,
}

/// Splits source without comments and strings into tokens.
pub fn tokens(code: &str) -> Vec<Token<'_>> {
    let mut found = vec![];
    for (number, line) in code.lines().enumerate() {
        let mut rest = line;
        while let Some(first) = rest.chars().next() {
            let word =
                rest.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(rest.len());
            let length = match word {
                0 if rest.starts_with("::") => 2,
                0 => first.len_utf8(),
                length => length,
            };

            if !first.is_whitespace() {
                found.push(Token { line: number + 1, text: &rest[..length], modules: 0 });
            }
            rest = &rest[length..];
        }
    }
    found
}

/// Whether a file contains only tests.
pub fn is_test_file(path: &str) -> bool {
    path.trim_end_matches(".rs").split('/').any(|part| part == "tests" || part.ends_with("_tests"))
}

/// Returns the tokens of `code`, except for items that are marked `#[cfg(test)]`.
pub fn production(code: &str) -> Vec<Token<'_>> {
    let all = tokens(code);
    let mut found = vec![];

    // For each open brace: whether it belongs to an inline module, and whether its code is only for
    // tests.
    let mut braces: Vec<(bool, bool)> = vec![];
    let (mut test_next, mut module_next) = (false, false);

    for (at, token) in all.iter().enumerate() {
        test_next |= is_cfg_test(&all[at..]);
        if !test_next && !braces.last().is_some_and(|(_, test)| *test) {
            let modules = braces.iter().filter(|(module, _)| *module).count();
            found.push(Token { modules, ..*token });
        }

        match token.text {
            "mod" => module_next = true,
            ";" => (module_next, test_next) = (false, false),
            "{" => {
                let in_test = test_next || braces.last().is_some_and(|(_, test)| *test);
                braces.push((module_next, in_test));
                module_next = false;
                test_next = false;
            }
            "}" => {
                braces.pop();
            }
            _ => {}
        }
    }
    found
}

fn is_cfg_test(tokens: &[Token]) -> bool {
    let words: Vec<&str> = tokens.iter().take(20).map(|token| token.text).collect();
    let Some(end) = words.iter().position(|word| *word == "]") else { return false };
    words.starts_with(&["#", "[", "cfg", "("])
        && words[..end].contains(&"test")
        && !words[..end].contains(&"not")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expect: &str) {
        let stripped = strip(text);
        assert_eq!(stripped.len(), text.len(), "{text}");
        assert_eq!(stripped.split_whitespace().collect::<Vec<_>>().join(" "), expect, "{text}");
    }

    #[test]
    fn comments_and_strings_become_spaces() {
        check("a // b\nc", "a c");
        check("a /* b /* c */ d */ e", "a e");
        check(r#"f("a // \" b", 'x', '"', '\'', 'a: 'b)"#, "f( , , , , 'a: 'b)");
        check("r#\"a \" b\"# c", "c");
        check("br\"a\\\" c", "b c");
        check("fn for_r<'a>(x: &'a str) {}", "fn for_r<'a>(x: &'a str) {}");
        check("\"never closed", "");
    }

    #[test]
    fn tokens_have_line_numbers() {
        let tokens_with_lines: Vec<(usize, &str)> =
            tokens("use a::b_1;\n mod x {").iter().map(|token| (token.line, token.text)).collect();
        assert_eq!(
            tokens_with_lines,
            [(1, "use"), (1, "a"), (1, "::"), (1, "b_1"), (1, ";"), (2, "mod"), (2, "x"), (2, "{")]
        );
    }
}
