//! Transactions as text, in the form of `etcdctl txn`: compares, requests for success and requests
//! for failure, separated by empty lines. `raft-kv txn --help` shows an example. The requests are
//! parsed like the commands `put`, `get` and `del`. An invalid line is rejected with its number.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use bytes::Bytes;
use clap::Parser;
use raft_kv::kv::{CompareOp, CompareTarget};
use raft_kv::{Compare, KeyRange, Txn, TxnOp};

use crate::args::{DeleteArgs, GetArgs, PutArgs, parse_lease};
use crate::bytes_arg::{BytesEncoding, unescape};
use crate::commands::kv::{delete_request, put_request, range_request};
use crate::failure::clap_reason;

const EXPECTED_COMPARE: &str = "expected an empty line, or a compare such as `mod(\"key\") > \
                                \"0\"` with version, create, mod, value or lease";

#[derive(Parser)]
#[command(multicall = true, disable_help_flag = true, disable_help_subcommand = true)]
enum Request {
    Put(PutArgs),
    Get(GetArgs),
    Del(DeleteArgs),
}

/// Parses a transaction. An error contains the number of the line.
pub fn parse(text: &[u8]) -> Result<Txn, String> {
    if text.is_empty() {
        return Err("the transaction is empty; see `raft-kv txn --help`".into());
    }

    let mut txn = Txn::default();
    let mut block = 0;
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let line = line.trim_ascii();
        let parsed = match block {
            _ if line.is_empty() => {
                block += 1;
                Ok(())
            }
            0 => compare(line).map(|compare| txn.compares.push(compare)),
            1 => request(line).map(|request| txn.success.push(request)),
            2 => request(line).map(|request| txn.failure.push(request)),
            _ => {
                Err("expected no text after the failure requests, which end with an empty line"
                    .into())
            }
        };
        parsed.map_err(|why| format!("line {}: {why}", index + 1))?;
    }
    Ok(txn)
}

/// Splits `text` at its first string in double quotes, and decodes the string.
fn split_at_string(text: &[u8]) -> Result<(&[u8], Bytes, &[u8]), String> {
    let start = text.iter().position(|byte| *byte == b'"').ok_or(EXPECTED_COMPARE)?;
    let mut end = start + 1;
    while *text.get(end).ok_or("unclosed quote")? != b'"' {
        end += if text[end] == b'\\' { 2 } else { 1 };
    }
    Ok((&text[..start], unescape(&text[start + 1..end])?, &text[end + 1..]))
}

/// Splits a line into words as `etcdctl` does. A quote is special only at the beginning of a word,
/// so JSON without spaces needs no quoting.
fn words(mut line: &[u8]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    while let Some(first) = line.first() {
        let word;
        (word, line) = match first {
            b'"' => {
                let (_, word, rest) = split_at_string(line)?;
                (word.to_vec(), rest)
            }
            b'\'' => {
                let end =
                    line[1..].iter().position(|byte| *byte == b'\'').ok_or("unclosed quote")? + 1;
                (line[1..end].to_vec(), &line[end + 1..])
            }
            _ => {
                let end = line.iter().position(u8::is_ascii_whitespace).unwrap_or(line.len());
                (line[..end].to_vec(), &line[end..])
            }
        };
        words.push(OsString::from_vec(word));
        line = line.trim_ascii_start();
    }
    Ok(words)
}

fn request(line: &[u8]) -> Result<TxnOp, String> {
    let encoding = BytesEncoding::default();
    let words = words(line)?;
    if !["put", "get", "del"].iter().any(|name| words[0] == *name) {
        return Err(format!("unknown request {:?}; expected put, get or del", words[0]));
    }

    match Request::try_parse_from(words).map_err(|error| clap_reason(&error))? {
        Request::Put(args) => {
            let value = args.value.as_ref().map(|value| Bytes::copy_from_slice(value.as_bytes()));
            put_request(&args, encoding, value.unwrap_or_default()).map(TxnOp::Put)
        }
        Request::Get(args) => range_request(&args, encoding).map(TxnOp::Range),
        Request::Del(args) => delete_request(&args, encoding).map(TxnOp::Delete),
    }
    .map_err(|failure| failure.message)
}

/// Parses `TARGET("KEY") OPERATOR "VALUE"`.
fn compare(line: &[u8]) -> Result<Compare, String> {
    let (target, key, rest) = split_at_string(line)?;
    let (op, value, rest) = split_at_string(rest)?;
    let (Some(op), []) = (op.strip_prefix(b")"), rest) else { return Err(EXPECTED_COMPARE.into()) };

    let text = String::from_utf8_lossy(&value);
    let number = || text.parse::<i64>().map_err(|_| format!("{text:?} is not an integer"));
    let target = match target.trim_ascii_end() {
        b"ver(" | b"version(" => CompareTarget::Version(number()?),
        b"c(" | b"create(" => CompareTarget::Create(number()?),
        b"m(" | b"mod(" => CompareTarget::Mod(number()?),
        b"val(" | b"value(" => CompareTarget::Value(value.clone()),
        b"lease(" => CompareTarget::Lease(parse_lease(&text)?),
        _ => return Err(EXPECTED_COMPARE.into()),
    };

    Ok(Compare { range: KeyRange::key(key), op: compare_op(op.trim_ascii())?, target })
}

/// Parses a comparison operator.
fn compare_op(sign: &[u8]) -> Result<CompareOp, String> {
    match sign {
        b"=" | b"==" => Ok(CompareOp::Equal),
        b"!=" => Ok(CompareOp::NotEqual),
        b"<" => Ok(CompareOp::Less),
        b">" => Ok(CompareOp::Greater),
        other => Err(format!("unknown operator {}; expected =, !=, < or >", other.escape_ascii())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_kv::{DeleteRequest, PutRequest, RangeRequest};

    use super::*;

    /// `expect` is the transaction, or a part of the error message.
    fn check(text: &str, expect: Result<Txn, &str>) {
        match (parse(text.as_bytes()), expect) {
            (Ok(got), Ok(expected)) => assert_eq!(got, expected, "{text}"),
            (Err(message), Err(part)) => {
                assert!(message.contains(part), "{message:?} lacks {part:?}")
            }
            (got, expected) => panic!("{text}\ngot {got:?}, expected {expected:?}"),
        }
    }

    fn put(key: &'static [u8], value: &'static [u8]) -> PutRequest {
        PutRequest {
            key: Bytes::from_static(key),
            value: Bytes::from_static(value),
            ..PutRequest::default()
        }
    }

    fn get(key: &'static [u8]) -> TxnOp {
        TxnOp::Range(RangeRequest { range: KeyRange::key(key), ..RangeRequest::default() })
    }

    fn when(key: &'static [u8], op: CompareOp, target: CompareTarget) -> Compare {
        Compare { range: KeyRange::key(key), op, target }
    }

    #[test]
    fn three_blocks_with_every_compare_and_request() {
        let text = r#"
            version("jobs/7") = "0"
            ver("a") = "-1"
            create("a") > "1"
            c("a")<"1"
            mod("a") != "2"
            m( "a") = "2"
            value("a b") == "x\x00"
            val("(\")") = ""
            lease("p") < "1F"

            put jobs/7 "mine \"now\"" --lease 1f --prev-kv
            del tmp/ --prefix

            get jobs/7
        "#;
        check(
            text.trim_start(),
            Ok(Txn {
                compares: vec![
                    when(b"jobs/7", CompareOp::Equal, CompareTarget::Version(0)),
                    when(b"a", CompareOp::Equal, CompareTarget::Version(-1)),
                    when(b"a", CompareOp::Greater, CompareTarget::Create(1)),
                    when(b"a", CompareOp::Less, CompareTarget::Create(1)),
                    when(b"a", CompareOp::NotEqual, CompareTarget::Mod(2)),
                    when(b"a", CompareOp::Equal, CompareTarget::Mod(2)),
                    when(
                        b"a b",
                        CompareOp::Equal,
                        CompareTarget::Value(Bytes::from_static(b"x\0")),
                    ),
                    when(b"(\")", CompareOp::Equal, CompareTarget::Value(Bytes::new())),
                    when(b"p", CompareOp::Less, CompareTarget::Lease(31)),
                ],
                success: vec![
                    TxnOp::Put(PutRequest {
                        lease: 31,
                        prev_kv: true,
                        ..put(b"jobs/7", b"mine \"now\"")
                    }),
                    TxnOp::Delete(DeleteRequest {
                        range: KeyRange::prefix(&b"tmp/"[..]),
                        prev_kv: false,
                    }),
                ],
                failure: vec![get(b"jobs/7")],
            }),
        );
    }

    #[test]
    fn blocks_can_be_empty() {
        let compares = vec![when(b"k", CompareOp::Greater, CompareTarget::Mod(0))];
        let (success, failure) = (vec![TxnOp::Put(put(b"k", b"v"))], vec![get(b"k")]);
        check("mod(\"k\") > \"0\"", Ok(Txn { compares, ..Txn::default() }));
        check(
            "\nput k v\n\nget k",
            Ok(Txn { success, failure: failure.clone(), ..Txn::default() }),
        );
        check("\r\n \t\n get k \r\n\r\n\r\n", Ok(Txn { failure, ..Txn::default() }));
        check("\n", Ok(Txn::default()));
    }

    #[test]
    fn words_are_quoted_as_in_etcdctl() {
        for (line, value) in [
            (r#"put k {"a":1}"#, &br#"{"a":1}"#[..]),
            (r#"put k v"w""#, br#"v"w""#),
            (r#"put "k""v w""#, b"v w"),
            (r#"put 'k' 'a "b\n"'"#, br#"a "b\n""#),
            (r#"put k """#, b""),
            (r"put k a\n#b", br"a\n#b"),
            (r#"put -- k "-\xff\t""#, b"-\xff\t"),
        ] {
            check(
                &format!("\n{line}"),
                Ok(Txn { success: vec![TxnOp::Put(put(b"k", value))], ..Txn::default() }),
            );
        }
    }

    #[test]
    fn errors_contain_the_line_number() {
        for (text, part) in [
            ("", "is empty"),
            (
                "put k v",
                "line 1: expected an empty line, or a compare such as `mod(\"key\") > \"0\"`",
            ),
            ("put \"k\" \"v\"", "line 1: expected an empty line"),
            ("version(\"k\") = 1", "line 1: expected an empty line"),
            ("version(\"k\") = \"1\" 2", "line 1: expected an empty line"),
            ("size(\"k\") = \"1\"", "line 1: expected an empty line"),
            ("version(\"k\") = \"x\"", "line 1: \"x\" is not an integer"),
            ("version(\"k\") ~ \"1\"", "line 1: unknown operator ~"),
            ("version(\"k\") = \"1", "line 1: unclosed quote"),
            ("lease(\"k\") = \"-1\"", "line 1: invalid lease id"),
            ("\nput k", "line 2: the following required arguments were not provided"),
            ("\nput k v --sideways", "line 2: unexpected argument '--sideways'"),
            ("\nfrobnicate k", "line 2: unknown request \"frobnicate\"; expected put, get or del"),
            ("\nput k \"v", "line 2: unclosed quote"),
            ("\nput k \"v\\", "line 2: unclosed quote"),
            ("\nput k 'v", "line 2: unclosed quote"),
            ("\nput k \"v\"w", "line 2: unexpected argument 'w'"),
            ("\nput k \"\\q\"", "line 2: unknown escape"),
            ("\n\nget a --limit x", "line 3: invalid value 'x'"),
            ("\n\n\n\nget a", "line 5: expected no text after the failure requests"),
        ] {
            check(text, Err(part));
        }
    }

    /// Parts of valid and invalid transactions.
    const PIECES: [&[u8]; 15] = [
        b"put k v\n",
        b"get ",
        b"del ",
        b"value(",
        b"\"k\"",
        b")",
        b" = ",
        b"\"",
        b"'",
        b"\\",
        b"#",
        b"\xff",
        b"--prefix ",
        b"--help ",
        b"\n",
    ];

    proptest! {
        #[test]
        fn no_input_panics(picks in proptest::collection::vec(0..PIECES.len(), 0..40)) {
            let text: Vec<&[u8]> = picks.into_iter().map(|pick| PIECES[pick]).collect();
            let _ = parse(&text.concat());
        }
    }
}
