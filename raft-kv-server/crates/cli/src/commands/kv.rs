//! `put`, `get` and `del`, and the conversion of options to requests, which `watch` and `txn`
//! share.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use raft_kv::kv::SortOrder;
use raft_kv::limits::MAX_VALUE_BYTES;
use raft_kv::{
    DeleteRequest, Error, KeyRange, NotDone, PutRequest, RangeRequest, RangeResponse, Rejection,
    Reply, Revision,
};
use serde::Serialize;

use super::moment::given_revision;
use crate::args::{DeleteArgs, DeleteCommand, GetArgs, GetCommand, PutArgs, PutCommand, RangeArgs};
use crate::bytes_arg::{BytesEncoding, escape};
use crate::connect::{connect, connect_without_leader};
use crate::failure::Failure;
use crate::output::state_keys::{hidden_note, is_hidden};
use crate::output::{KvJson, Output, Values, kv_json, kvs_json, kvs_text};
use raft_kv::history::Moment;

/// The length of the largest value when every byte is escaped with four characters, as in `\x00`.
const MAX_VALUE_TEXT: usize = 4 * MAX_VALUE_BYTES + 64;

/// The keys that the options select.
pub fn key_range(args: &RangeArgs, encoding: BytesEncoding) -> Result<KeyRange, Failure> {
    let key = encoding.parse("KEY", &args.key)?;
    if args.prefix {
        return Ok(KeyRange::prefix(key));
    }
    if args.from_key {
        return Ok(from_key(key));
    }
    match &args.end {
        Some(end) => {
            let end = encoding.parse("END", end)?;
            if end.is_empty() {
                return Err(Failure::usage(
                    "END must not be empty; omit it to match one key, or use --from-key",
                ));
            }
            Ok(KeyRange::span(key, end))
        }
        None => Ok(KeyRange::key(key)),
    }
}

/// All keys greater than or equal to `key`. An empty `key`, which is not a valid key, matches all
/// keys.
fn from_key(key: Bytes) -> KeyRange {
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key };
    KeyRange::span(key, &b"\0"[..])
}

pub fn range_request(args: &GetArgs, encoding: BytesEncoding) -> Result<RangeRequest, Failure> {
    Ok(RangeRequest {
        range: key_range(&args.range, encoding)?,
        limit: args.limit,
        revision: match args.rev {
            None | Some(Moment::Now) => 0,
            Some(Moment::Revision(revision)) => revision,
            Some(_) => return Err(Failure::usage("in a transaction, --rev must be a revision")),
        },
        // `--sort-by` alone sorts in ascending order.
        sort_order: match (args.order, args.sort_by) {
            (Some(order), _) => order.into(),
            (None, Some(_)) => SortOrder::Ascend,
            (None, None) => SortOrder::None,
        },
        sort_target: args.sort_by.map(Into::into).unwrap_or_default(),
        serializable: args.serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        ..RangeRequest::default()
    })
}

pub fn delete_request(
    args: &DeleteArgs,
    encoding: BytesEncoding,
) -> Result<DeleteRequest, Failure> {
    Ok(DeleteRequest { range: key_range(&args.range, encoding)?, prev_kv: args.prev_kv })
}

/// The request that puts `value`.
pub fn put_request(
    args: &PutArgs,
    encoding: BytesEncoding,
    value: Bytes,
) -> Result<PutRequest, Failure> {
    Ok(PutRequest {
        key: encoding.parse("KEY", &args.key)?,
        value,
        lease: args.lease,
        prev_kv: args.prev_kv,
        ignore_value: args.ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

#[derive(Serialize)]
struct PutJson {
    revision: Revision,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<Option<KvJson>>,
}

pub async fn put(args: &PutCommand, output: &mut Output) -> Result<(), Failure> {
    let value = match &args.put.value {
        None => Bytes::new(),
        Some(word) if word == "-" => read_value(std::io::stdin().lock(), args.encoding)?,
        Some(word) => args.encoding.parse("VALUE", word)?,
    };

    let request = put_request(&args.put, args.encoding, value)?;
    let Reply { header, body: response } =
        args.reason.of(connect(&args.connect).await?).put_with(request).await?;

    output.print(
        || PutJson {
            revision: header.revision,
            prev: args
                .put
                .prev_kv
                .then(|| response.prev.as_ref().map(|prev| kv_json(prev, Values::Shown))),
        },
        || {
            let prev = response
                .prev
                .as_ref()
                .map_or(String::new(), |prev| format!(" (was {})", escape(&prev.value)));
            format!("revision {}{prev}", header.revision)
        },
    )
}

/// Reads a value of limited length from `source`.
fn read_value(mut source: impl Read, encoding: BytesEncoding) -> Result<Bytes, Failure> {
    let broken =
        |error| Failure::usage(format!("failed to read the value from standard input: {error}"));
    let mut text = Vec::new();
    source.by_ref().take(MAX_VALUE_TEXT as u64 + 1).read_to_end(&mut text).map_err(broken)?;

    if text.len() > MAX_VALUE_TEXT {
        let rest = std::io::copy(&mut source, &mut std::io::sink()).map_err(broken)?;
        let len = text.len() as u64 + rest;
        return Err(Rejection::ValueTooLarge { len, max: MAX_VALUE_BYTES as u64 }.into());
    }
    encoding.parse("VALUE", OsStr::from_bytes(&text))
}

#[derive(Serialize)]
struct GetJson {
    revision: Revision,
    count: i64,
    more: bool,
    kvs: Vec<KvJson>,
}

/// `raft-kv get`. If a single key does not exist, the empty result is printed and the command fails
/// with `NotFound`.
pub async fn get(args: &GetCommand, output: &mut Output) -> Result<(), Failure> {
    let mut request = range_request(&GetArgs { rev: None, ..args.get.clone() }, args.encoding)?;

    let client = if request.serializable {
        connect_without_leader(&args.connect).await?
    } else {
        connect(&args.connect).await?
    };
    request.revision =
        given_revision(&client, args.get.rev.as_ref(), request.range.clone()).await?.unwrap_or(0);

    let is_missing_key =
        |response: &RangeResponse| request.range.is_single() && response.count == 0;
    let Reply { header, body: response } =
        client.range(request.clone()).await.map_err(|error| range_failure(error, &request))?;

    if args.raw {
        for kv in &response.kvs {
            output.write_bytes(&kv.value)?;
        }
    } else {
        output.print(
            || GetJson {
                revision: header.revision,
                count: response.count,
                more: response.more,
                kvs: kvs_json(&response.kvs, Values::of(&request)),
            },
            || get_text(&request, &response),
        )?;
    }

    if is_missing_key(&response) && !request.count_only {
        let key = escape(&request.range.key);
        return Err(Failure::not_found(format!("key {key} does not exist")));
    }
    Ok(())
}

/// If a read failed because there is no leader, adds a hint that members can still serve their
/// local state.
fn range_failure(error: Error, request: &RangeRequest) -> Failure {
    let has_no_leader = error == Error::NotDone(NotDone::NoLeader);
    let mut failure = Failure::from(error);
    if has_no_leader && !request.serializable {
        failure
            .message
            .push_str("; --serializable reads the state of one member, which may be outdated");
    }
    failure
}

fn get_text(request: &RangeRequest, response: &RangeResponse) -> String {
    if request.count_only {
        return response.count.to_string();
    }

    let visible: Vec<_> =
        response.kvs.iter().filter(|kv| !is_hidden(&kv.key, &request.range)).cloned().collect();
    let mut text =
        kvs_text(&visible, Values::of(request)) + &hidden_note(response.kvs.len() - visible.len());
    if response.more {
        text.push_str(&format!(
            "# {} of {} keys, limited by --limit\n",
            response.kvs.len(),
            response.count
        ));
    }
    text
}

#[derive(Serialize)]
struct DeleteJson {
    revision: Revision,
    deleted: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    prevs: Option<Vec<KvJson>>,
}

/// `raft-kv del`. Deleting nothing is not an error.
pub async fn delete(args: &DeleteCommand, output: &mut Output) -> Result<(), Failure> {
    let request = delete_request(&args.delete, args.encoding)?;
    let Reply { header, body: response } =
        args.reason.of(connect(&args.connect).await?).delete_with(request).await?;
    output.print(
        || DeleteJson {
            revision: header.revision,
            deleted: response.deleted,
            prevs: args.delete.prev_kv.then(|| kvs_json(&response.prevs, Values::Shown)),
        },
        || format!("deleted {}\n{}", response.deleted, kvs_text(&response.prevs, Values::Shown)),
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use raft_kv::KeyValue;
    use raft_kv::kv::SortTarget;

    use super::*;
    use crate::args::{Cli, Command};
    use crate::failure::Kind;

    fn check_get(line: &[&str], expect: Result<RangeRequest, &str>) {
        let words = ["raft-kv", "get"].iter().chain(line);
        let result = match Cli::try_parse_from(words).map(|cli| cli.command) {
            Ok(Command::Get(args)) => {
                range_request(&args.get, args.encoding).map_err(|failure| failure.message)
            }
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        };
        match (result, expect) {
            (Ok(result), Ok(expected)) => assert_eq!(result, expected, "{line:?}"),
            (Err(message), Err(part)) => {
                assert!(message.contains(part), "{message:?} lacks {part:?}")
            }
            (result, expected) => panic!("{line:?}: got {result:?}, expected {expected:?}"),
        }
    }

    fn range(range: KeyRange) -> RangeRequest {
        RangeRequest { range, ..RangeRequest::default() }
    }

    #[test]
    fn all_forms_of_key_ranges() {
        check_get(&["a"], Ok(range(KeyRange::key(&b"a"[..]))));
        check_get(&["a", "c"], Ok(range(KeyRange::span(&b"a"[..], &b"c"[..]))));
        check_get(&["a", "--prefix"], Ok(range(KeyRange::span(&b"a"[..], &b"b"[..]))));
        check_get(&["", "--prefix"], Ok(range(KeyRange::all())));
        check_get(&["a", "--from-key"], Ok(range(KeyRange::span(&b"a"[..], &b"\0"[..]))));
        check_get(&["", "--from-key"], Ok(range(KeyRange::all())));
        check_get(
            &["ab", "\\xff", "--escaped"],
            Ok(range(KeyRange::span(&b"ab"[..], &b"\xff"[..]))),
        );
        check_get(&["a\\x00", "--escaped"], Ok(range(KeyRange::key(&b"a\0"[..]))));
        check_get(&["--", "--prefix"], Ok(range(KeyRange::key(&b"--prefix"[..]))));
        check_get(&["a", ""], Err("END must not be empty"));
        check_get(&["a", "b", "--prefix"], Err("cannot be used with"));
        check_get(&["a", "--prefix", "--from-key"], Err("cannot be used with"));
        check_get(&["\\z", "--escaped"], Err("KEY: unknown escape"));
        check_get(&["a", "--raw", "--json"], Err("cannot be used with"));
        check_get(&[], Err("required"));
    }

    #[test]
    fn all_options_of_get() {
        let line =
            ["a", "--limit", "-1", "--rev=-2", "--keys-only", "--count-only", "--serializable"];
        check_get(
            &line,
            Ok(RangeRequest {
                limit: -1,
                revision: -2,
                keys_only: true,
                count_only: true,
                serializable: true,
                ..range(KeyRange::key(&b"a"[..]))
            }),
        );

        let sorted = |sort_target, sort_order| {
            Ok(RangeRequest { sort_target, sort_order, ..range(KeyRange::key(&b"a"[..])) })
        };
        check_get(&["a", "--sort-by", "mod"], sorted(SortTarget::Mod, SortOrder::Ascend));
        check_get(
            &["a", "--sort-by", "value", "--order", "desc"],
            sorted(SortTarget::Value, SortOrder::Descend),
        );
        check_get(&["a", "--order", "descend"], sorted(SortTarget::Key, SortOrder::Descend));

        check_get(&["a", "--limit", "x"], Err("invalid value 'x'"));
        check_get(&["a", "--sort-by", "size"], Err("invalid value 'size'"));
    }

    #[test]
    fn put_requires_a_value_or_ignore_value() {
        let parse = |line: &[&str]| match Cli::try_parse_from(["raft-kv", "put"].iter().chain(line))
        {
            Ok(Cli { command: Command::Put(args), .. }) => Ok((
                args.put.value.as_deref().map(|word| word.as_encoded_bytes().to_vec()),
                args.put.lease,
            )),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        };
        assert_eq!(parse(&["k", "v", "--lease", "1F"]), Ok((Some(b"v".to_vec()), 31)));
        assert_eq!(parse(&["k", "-"]), Ok((Some(b"-".to_vec()), 0)));
        assert_eq!(parse(&["k", "-5"]), Ok((Some(b"-5".to_vec()), 0)));
        assert_eq!(parse(&["k", ""]), Ok((Some(b"".to_vec()), 0)));
        assert_eq!(parse(&["k", "--ignore-value"]), Ok((None, 0)));

        assert!(parse(&["k"]).unwrap_err().contains("required"));
        assert!(parse(&["k", "v", "--ignore-value"]).unwrap_err().contains("cannot be used with"));
        assert!(parse(&["k", "v", "--lease", "-1"]).is_err());
        assert!(
            parse(&["k", "v", "--lease", "1ffffffffffffffff"]).unwrap_err().contains("hexadecimal")
        );
    }

    #[test]
    fn value_from_standard_input_is_limited() {
        let encoding = BytesEncoding::default();
        assert_eq!(read_value(&b"a\n"[..], encoding).unwrap().as_ref(), b"a\n");
        let escaped = BytesEncoding { escaped: true };
        assert_eq!(read_value(&b"\\x00\\xff"[..], escaped).unwrap().as_ref(), b"\x00\xff");
        let failure = read_value(std::io::repeat(b'a').take(8 << 20), encoding).unwrap_err();
        assert_eq!(failure.kind, Kind::Rejected);
        assert!(failure.message.contains("the value has 8388608 bytes, the limit is"), "{failure}");
    }

    #[test]
    fn truncated_output_is_reported() {
        let kvs = vec![KeyValue {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"1"),
            ..KeyValue::default()
        }];
        let response = RangeResponse { kvs, more: true, count: 3 };
        let request = RangeRequest::default();
        assert_eq!(get_text(&request, &response), "a\t1\n# 1 of 3 keys, limited by --limit\n");
        assert_eq!(get_text(&RangeRequest { count_only: true, ..request }, &response), "3");
    }
}
