//! Makes untrusted text safe to print on a terminal.

/// Replaces invisible characters with escape sequences, except for line breaks and tabs.
pub fn escape_hidden(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if hidden(character) && !matches!(character, '\n' | '\t') {
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                push_hex(&mut out, byte);
            }
        } else {
            out.push(character);
        }
    }
    out
}

/// Returns whether a terminal would not show the character as itself. This covers control
/// characters, and marks that reorder or hide the text after them.
pub fn hidden(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// Appends the escape sequence of a byte.
pub fn push_hex(out: &mut String, byte: u8) {
    out.push_str(&format!("\\x{byte:02x}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_several_lines_is_safe_for_terminals() {
        assert_eq!(
            escape_hidden("a\tb\\\n\u{1b}[2Jä\r\u{9b}\n"),
            "a\tb\\\n\\x1b[2Jä\\x0d\\xc2\\x9b\n"
        );
    }
}
