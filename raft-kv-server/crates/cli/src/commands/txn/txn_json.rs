//! The JSON format of `raft-kv txn`, which is the same as for `POST /v3/kv/txn`.

use raft_kv::Txn;
use raft_kv_grpc::etcdserverpb::TxnRequest;
use raft_kv_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_server::etcd::convert;

/// Parses a transaction. Unlike the gateway, this rejects unknown fields, because with a misspelled
/// `compare` the transaction would always succeed.
pub fn parse(text: &[u8]) -> Result<Txn, String> {
    let mut json = serde_json::Deserializer::from_slice(text);
    let mut unknown = None;
    let request = serde_ignored::deserialize(&mut json, |path| unknown = Some(path.to_string()));
    let request: TxnRequest = request
        .and_then(|request| json.end().map(|()| request))
        .map_err(|error| error.to_string())?;

    if let Some(path) = unknown {
        return Err(format!("unknown field `{}`", path.rsplit('.').next().unwrap_or_default()));
    }

    check_targets(&request)?;
    convert::txn_request(request).map_err(|status| status.message().to_owned())
}

/// Rejects a compare whose value field does not match its target. etcd would silently compare with
/// 0 instead.
fn check_targets(request: &TxnRequest) -> Result<(), String> {
    for compare in &request.compare {
        let (field, target) = match compare.target_union {
            Some(TargetUnion::Version(_)) => ("version", CompareTarget::Version),
            Some(TargetUnion::CreateRevision(_)) => ("create_revision", CompareTarget::Create),
            Some(TargetUnion::ModRevision(_)) => ("mod_revision", CompareTarget::Mod),
            Some(TargetUnion::Value(_)) => ("value", CompareTarget::Value),
            Some(TargetUnion::Lease(_)) => ("lease", CompareTarget::Lease),
            None => {
                let fields = "`version`, `create_revision`, `mod_revision`, `value` and `lease`";
                return Err(format!("a compare needs exactly one of {fields}"));
            }
        };
        if compare.target() != target {
            return Err(format!(
                "a compare of `{field}` needs \"target\":\"{}\"",
                target.as_str_name()
            ));
        }
    }

    request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => check_targets(nested),
        _ => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use raft_kv::{KeyRange, TxnOp};

    use super::*;

    #[test]
    fn json_equals_text_except_for_ranges_and_nested_transactions() {
        let text = |text: &str| super::super::txn_text::parse(text.as_bytes()).unwrap();
        let mut same = text(
            "version(\"a\") = \"0\"\n\
             mod(\"a\") != \"2\"\n\
             create(\"\\xff\") > \"1\"\n\
             value(\"a\") = \"\\x00\"\n\
             lease(\"a\") < \"1f\"\n\n\
             put k v --lease 1f --prev-kv\n\
             put k2 --ignore-value\n\
             del t/ --prefix\n\n\
             get k --limit 3\n",
        );
        same.compares[1].range = KeyRange::span(&b"a"[..], &b"z"[..]);
        same.failure.push(TxnOp::Txn(text("\nget b --from-key")));
        let json = r#"{"compare":[{"key":"YQ==","version":0},
            {"key":"YQ==","range_end":"eg==","result":"NOT_EQUAL","target":"MOD","mod_revision":2},
            {"key":"/w==","result":"GREATER","target":"CREATE","create_revision":1},
            {"key":"YQ==","target":"VALUE","value":"AA=="},{"key":"YQ==","result":"LESS","target":"LEASE","lease":31}],
          "success":[{"request_put":{"key":"aw==","value":"dg==","lease":31,"prev_kv":true}},
            {"request_put":{"key":"azI=","ignore_value":true}},{"request_delete_range":{"key":"dC8=","range_end":"dDA="}}],
          "failure":[{"request_range":{"key":"aw==","limit":3}},
            {"request_txn":{"success":[{"request_range":{"key":"Yg==","range_end":"AA=="}}]}}]}"#;

        assert_eq!(parse(json.as_bytes()), Ok(same));
        assert_eq!(parse(b"{}"), Ok(Txn::default()));
    }

    #[test]
    fn errors_contain_their_cause() {
        for (text, part) in [
            ("{", "EOF"),
            ("{} {}", "trailing characters"),
            (r#"{"compares":[]}"#, "unknown field `compares`"),
            (
                r#"{"success":[{"request_put":{"key":"aw==","valeu":"dg=="}}]}"#,
                "unknown field `valeu`",
            ),
            (r#"{"success":[{"frob":{}}]}"#, "unknown field `frob`"),
            (r#"{"success":[{"request_put":{"value":"dg=="}}]}"#, "key is not provided"),
            (r#"{"success":[{"request_range":{}}]}"#, "key is not provided"),
            (r#"{"success":[{"request_put":{"key":"Y"}}]}"#, "line 1"),
            (r#"{"compare":[{"key":"YQ==","version":1,"mod_revision":1}]}"#, "duplicate field"),
            (r#"{"compare":[{"key":"YQ=="}]}"#, "exactly one of"),
            (r#"{"compare":[{"key":"YQ==","value":"eA=="}]}"#, r#"needs "target":"VALUE""#),
            (
                r#"{"failure":[{"request_txn":{"compare":[{"key":"YQ==","lease":1}]}}]}"#,
                "of `lease` needs",
            ),
            (r#"{"compare":[{"key":"YQ==","result":"~"}]}"#, "unknown variant `~`"),
            (&r#"{"success":[{"request_txn":"#.repeat(2000), "recursion limit"),
        ] {
            let message = parse(text.as_bytes()).unwrap_err();
            assert!(message.contains(part), "{message:?} lacks {part:?}");
        }
    }
}
