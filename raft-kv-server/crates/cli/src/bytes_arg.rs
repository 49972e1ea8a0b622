//! Keys and values on the command line. Output shows unprintable bytes as escape sequences, and
//! `--escaped` accepts the same sequences as input. No conversion may change a byte.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use data_encoding::HEXLOWER_PERMISSIVE;

use crate::failure::Failure;
use crate::terminal_text::{hidden, push_hex};

/// The encoding of keys and values on the command line.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BytesEncoding {
    /// Decode escape sequences in keys and values: \xNN \n \r \t \\ \"
    #[arg(long)]
    pub escaped: bool,
}

impl BytesEncoding {
    /// Decodes `given`; `what` names it in the error message. Without `--escaped`, the bytes
    /// are used as they are, whether they are text or not.
    pub fn parse(self, what: &str, given: &OsStr) -> Result<Bytes, Failure> {
        self.parse_bytes(given.as_bytes()).map_err(|why| Failure::usage(format!("{what}: {why}")))
    }

    /// Decodes the value of `--prefix`. Without the option, the prefix is empty and matches all
    /// keys.
    pub fn parse_prefix(self, given: Option<&OsString>) -> Result<Bytes, Failure> {
        given.map_or(Ok(Bytes::new()), |prefix| self.parse("PREFIX", prefix))
    }

    fn parse_bytes(self, given: &[u8]) -> Result<Bytes, String> {
        if self.escaped { unescape(given) } else { Ok(Bytes::copy_from_slice(given)) }
    }
}

/// Decodes a text with escape sequences.
pub fn unescape(given: &[u8]) -> Result<Bytes, String> {
    let mut out = Vec::with_capacity(given.len());
    let mut rest = given;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        if byte != b'\\' {
            out.push(byte);
            continue;
        }

        let (&name, tail) =
            rest.split_first().ok_or("single \\ at the end; write \\\\ for a backslash")?;
        rest = tail;
        out.push(match name {
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'\\' | b'"' => name,
            b'x' => {
                let digits = rest.get(..2).and_then(|pair| HEXLOWER_PERMISSIVE.decode(pair).ok());
                let decoded = digits.ok_or("\\x requires two hexadecimal digits, as in \\x0a")?;
                rest = &rest[2..];
                decoded[0]
            }
            other => {
                return Err(format!(
                    "unknown escape \\{}; supported are \\xNN \\n \\r \\t \\\\ \\\"",
                    other.escape_ascii()
                ));
            }
        });
    }
    Ok(out.into())
}

/// Formats bytes as one readable line. Printable text is kept, and everything else becomes escape
/// sequences that [`unescape`] decodes.
pub fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\\' => out.push_str("\\\\"),
                printable if !hidden(printable) => out.push(printable),
                other => {
                    other.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| push_hex(&mut out, byte))
                }
            }
        }
        for byte in chunk.invalid().iter() {
            push_hex(&mut out, *byte);
        }
    }
    out
}

/// Decodes hexadecimal digits, as written by [`to_hex`].
pub fn from_hex(digits: &[u8]) -> Result<Bytes, String> {
    if !digits.len().is_multiple_of(2) {
        return Err(format!(
            "invalid hexadecimal: {} digits, expected an even number",
            digits.len()
        ));
    }

    HEXLOWER_PERMISSIVE.decode(digits).map(Bytes::from).map_err(|error| {
        let pair = &digits[error.position / 2 * 2..][..2];
        format!("invalid hexadecimal: \"{}\"; use 0-9 and a-f", pair.escape_ascii())
    })
}

pub fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

pub fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PLAIN: BytesEncoding = BytesEncoding { escaped: false };
    const ESCAPED: BytesEncoding = BytesEncoding { escaped: true };

    /// `expect` is the decoded bytes, or a part of the error message.
    fn check(encoding: BytesEncoding, input: &[u8], expect: Result<&[u8], &str>) {
        match (encoding.parse_bytes(input), expect) {
            (Ok(bytes), Ok(expected)) => {
                assert_eq!(bytes.as_ref(), expected, "{}", input.escape_ascii())
            }
            (Err(message), Err(part)) => {
                assert!(message.contains(part), "{message:?} lacks {part:?}")
            }
            (got, expected) => {
                panic!("{}: got {got:?}, expected {expected:?}", input.escape_ascii())
            }
        }
    }

    #[test]
    fn escape_sequences_are_decoded_only_on_request() {
        check(PLAIN, b"a\\n\xff", Ok(b"a\\n\xff"));
        check(PLAIN, b"", Ok(b""));
        check(ESCAPED, b"a\\x00\\n\\r\\t\\\\\\\"\xc3\xa4", Ok(b"a\x00\n\r\t\\\"\xc3\xa4"));
        check(ESCAPED, b"a\\", Err("single \\"));
        check(ESCAPED, b"a\\x0", Err("two hexadecimal digits"));
        check(ESCAPED, b"a\\q", Err("unknown escape \\q"));
        check(ESCAPED, b"\\012", Err("unknown escape \\0"));
    }

    #[test]
    fn hexadecimal_digits_are_decoded() {
        assert_eq!(from_hex(b"00fFa0").unwrap().as_ref(), b"\x00\xff\xa0");
        assert!(from_hex(b"abc").unwrap_err().contains("even number"));
        assert!(from_hex(b"00+1").unwrap_err().contains("\"+1\""));
    }

    #[test]
    fn escaped_text_is_printable() {
        for (bytes, expect) in [
            (&b"task/1"[..], "task/1"),
            (b"\x00\xff", "\\x00\\xff"),
            ("ä €".as_bytes(), "ä €"),
            (b"a\tb\nc\\", "a\\tb\\nc\\\\"),
            ("\u{1b}[31m".as_bytes(), "\\x1b[31m"),
            ("\u{202e}x".as_bytes(), "\\xe2\\x80\\xaex"),
        ] {
            assert_eq!(escape(bytes), expect);
        }
    }

    proptest! {
        #[test]
        fn escaped_text_can_be_parsed(bytes: Vec<u8>) {
            let printed = escape(&bytes);
            prop_assert!(!printed.contains(char::is_control));
            prop_assert_eq!(&unescape(printed.as_bytes()).unwrap().to_vec(), &bytes);
        }

        #[test]
        fn no_input_panics(bytes: Vec<u8>) {
            for encoding in [PLAIN, ESCAPED] {
                let _ = encoding.parse_bytes(&bytes);
            }
        }
    }
}
