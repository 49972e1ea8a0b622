//! `txn`: reads a transaction as text or JSON, and prints the response of each operation.

mod txn_json;
mod txn_text;

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Write};

use raft_kv::limits::MAX_REQUEST_BYTES;
use raft_kv::{Reply, Revision, Txn, TxnOpResponse, TxnResponse};
use serde::Serialize;

use crate::args::TxnCommand;
use crate::bytes_arg::escape;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::{KvJson, Output, Values, kv_json, kvs_json, kvs_text};

/// The longest text of a transaction: the largest request with every byte escaped, plus options.
const MAX_TEXT: usize = 8 * MAX_REQUEST_BYTES;

pub async fn run(args: &TxnCommand, output: &mut Output) -> Result<(), Failure> {
    let text = match &args.file {
        Some(path) => {
            let name = path.display().to_string();
            let file = File::open(path)
                .map_err(|error| Failure::usage(format!("failed to open {name}: {error}")))?;
            read(&name, file)?
        }
        None if io::stdin().is_terminal() => {
            prompt(io::stdin().lock(), io::stderr()).map_err(|error| {
                Failure::usage(format!("failed to read from the terminal: {error}"))
            })?
        }
        None => read("standard input", io::stdin().lock())?,
    };

    let request = parse(&text)?;
    let Reply { header, body: response } =
        args.reason.of(connect(&args.connect).await?).txn(request).await?;
    output.print(
        || TxnJson { revision: Some(header.revision), ..response_json(&response) },
        || response_text(&response),
    )
}

fn read(name: &str, source: impl Read) -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    source
        .take(MAX_TEXT as u64 + 1)
        .read_to_end(&mut text)
        .map_err(|error| Failure::usage(format!("failed to read {name}: {error}")))?;

    if text.len() > MAX_TEXT {
        return Err(Failure::usage(format!(
            "{name} is longer than {MAX_TEXT} bytes; split the transaction"
        )));
    }
    Ok(text)
}

/// Reads a transaction from a terminal, with the prompts of `etcdctl txn`. An empty line ends a
/// block.
fn prompt(mut terminal: impl BufRead, mut prompts: impl Write) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for block in
        ["compares", "success requests (get, put, del)", "failure requests (get, put, del)"]
    {
        writeln!(prompts, "{block}:")?;
        loop {
            let line = text.len();
            if terminal.read_until(b'\n', &mut text)? == 0 {
                return Ok(text);
            }
            if text[line..].trim_ascii().is_empty() {
                break;
            }
        }
    }
    Ok(text)
}

/// Parses a transaction. It is treated as JSON if it begins with a brace.
fn parse(text: &[u8]) -> Result<Txn, Failure> {
    let is_json = text.trim_ascii_start().starts_with(b"{");
    let parsed = if is_json { txn_json::parse(text) } else { txn_text::parse(text) };
    parsed.map_err(|why| Failure::usage(format!("invalid transaction: {why}")))
}

#[derive(Serialize)]
struct TxnJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<Revision>,
    succeeded: bool,
    responses: Vec<OperationJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum OperationJson {
    Get { count: i64, more: bool, kvs: Vec<KvJson> },
    Put { prev: Option<KvJson> },
    Delete { deleted: i64, prevs: Vec<KvJson> },
    Txn(TxnJson),
}

fn response_json(response: &TxnResponse) -> TxnJson {
    let responses = response.responses.iter().map(|response| match response {
        TxnOpResponse::Range(get) => OperationJson::Get {
            count: get.count,
            more: get.more,
            kvs: kvs_json(&get.kvs, Values::Shown),
        },
        TxnOpResponse::Put(put) => {
            OperationJson::Put { prev: put.prev.as_ref().map(|prev| kv_json(prev, Values::Shown)) }
        }
        TxnOpResponse::Delete(delete) => OperationJson::Delete {
            deleted: delete.deleted,
            prevs: kvs_json(&delete.prevs, Values::Shown),
        },
        TxnOpResponse::Txn(inner) => OperationJson::Txn(response_json(inner)),
    });
    TxnJson { revision: None, succeeded: response.succeeded, responses: responses.collect() }
}

fn response_text(response: &TxnResponse) -> String {
    let mut text = String::from(if response.succeeded { "SUCCESS\n" } else { "FAILURE\n" });
    for response in &response.responses {
        let part = match response {
            TxnOpResponse::Range(range) => {
                format!("get {}\n{}", range.count, kvs_text(&range.kvs, Values::Shown))
            }
            TxnOpResponse::Put(put) => match &put.prev {
                Some(prev) => format!("put (was {})\n", escape(&prev.value)),
                None => "put\n".to_owned(),
            },
            TxnOpResponse::Delete(delete) => {
                format!("del {}\n{}", delete.deleted, kvs_text(&delete.prevs, Values::Shown))
            }
            TxnOpResponse::Txn(inner) => response_text(inner),
        };
        text.extend(part.lines().map(|line| format!("  {line}\n")));
    }
    text
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv::{DeleteResponse, KeyValue, PutResponse, RangeResponse};
    use serde_json::Value;

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn responses_in_text_and_json() {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            ..KeyValue::default()
        };
        let kvs = vec![kv.clone()];
        let inner = TxnResponse {
            succeeded: false,
            responses: vec![TxnOpResponse::Delete(DeleteResponse { deleted: 1, prevs: vec![] })],
        };
        let response = TxnResponse {
            succeeded: true,
            responses: vec![
                TxnOpResponse::Put(PutResponse { prev: Some(kv) }),
                TxnOpResponse::Put(PutResponse { prev: None }),
                TxnOpResponse::Range(RangeResponse { kvs, more: false, count: 1 }),
                TxnOpResponse::Txn(inner),
            ],
        };

        assert_eq!(
            response_text(&response),
            "SUCCESS\n  put (was v)\n  put\n  get 1\n  k\tv\n  FAILURE\n    del 1\n"
        );
        let kv = r#"{"key":"k","value":"v","create_revision":0,"mod_revision":0,"version":0,"lease":null}"#;
        let expect = format!(
            r#"{{"succeeded":true,"responses":[{{"put":{{"prev":{kv}}}}},{{"put":{{"prev":null}}}},
               {{"get":{{"count":1,"more":false,"kvs":[{kv}]}}}},
               {{"txn":{{"succeeded":false,"responses":[{{"delete":{{"deleted":1,"prevs":[]}}}}]}}}}]}}"#
        );
        assert_eq!(
            to_json(response_json(&response)),
            serde_json::from_str::<Value>(&expect).unwrap()
        );
    }

    #[test]
    fn examples_in_manual_and_help_are_valid() {
        let manual = include_str!("../../../../../../docs/src/reference/json.md");
        let (_, section) = manual.split_once("## Transactions").unwrap();
        let blocks: Vec<&str> = section.split("```").skip(1).step_by(2).collect();
        let [text, json] = blocks[..] else { panic!("{} examples", blocks.len()) };
        let text = parse(text.trim_start().as_bytes()).unwrap();
        assert_eq!(text.compares.len(), 2);
        assert_eq!(text.success.len(), 2);
        assert_eq!(text.failure.len(), 1);
        let json = parse(json.trim_start_matches("json").as_bytes()).unwrap();
        assert_eq!(json.compares.len(), 2);
        assert_eq!(json.success.len(), 2);
        assert_eq!(json.failure.len(), 2);

        let (_, example) = crate::args::TXN_HELP.split_once("\n\n").unwrap();
        let help = parse(example.rsplit_once("\n\n").unwrap().0.as_bytes()).unwrap();
        assert_eq!(help.compares.len(), 2);
        assert_eq!(help.success.len(), 2);
        assert_eq!(help.failure.len(), 1);
    }

    #[test]
    fn format_is_detected_and_input_is_limited() {
        assert!(parse(b" \n{\"success\":[]}").is_ok());
        assert!(parse(b"\nget k").is_ok());
        assert!(parse(b"{").unwrap_err().message.contains("EOF"));
        assert!(parse(b"what").unwrap_err().message.contains("line 1"));
        let failure = read("f", std::io::repeat(b' ')).unwrap_err();
        assert!(failure.message.contains("longer than"), "{failure}");
    }

    #[test]
    fn each_block_has_a_prompt_on_a_terminal() {
        let check = |typed: &str, read: &str, last: &str| {
            let mut prompts = Vec::new();
            assert_eq!(prompt(typed.as_bytes(), &mut prompts).unwrap(), read.as_bytes());
            assert!(String::from_utf8(prompts).unwrap().ends_with(last), "{typed:?}");
        };
        check(
            "a\n\n \nb\nc\n\nmore\n",
            "a\n\n \nb\nc\n\n",
            "\nfailure requests (get, put, del):\n",
        );
        check("{}\n", "{}\n", "compares:\n");
    }
}
