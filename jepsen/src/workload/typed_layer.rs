//! A store for the typed layer (`raft_kv::orchestration`) that works for external clients. Only a
//! manager's own process may write below the reserved prefix, so the layer's keys are moved to
//! another prefix. Everything else is the layer's own code on transactions of a real cluster.

use std::time::Duration;

use bytes::Bytes;
use raft_kv::orchestration::{KeyValueStore, WatchStream};
use raft_kv::{
    Client, Error, Header, KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Rejection, Txn, TxnOp,
    TxnOpResponse, TxnResponse, Watch, WatchBatch, WatchRequest,
};

/// The prefix of the layer's keys, and the prefix that replaces it.
const RESERVED: &[u8] = b"_rk";
const REPLACEMENT: &[u8] = b"q";

/// See the module documentation.
#[derive(Clone)]
pub struct PrefixedStore(pub Client);

fn replace_prefix(key: &Bytes, from: &[u8], to: &[u8]) -> Bytes {
    match key.strip_prefix(from) {
        Some(rest) => [to, rest].concat().into(),
        None => key.clone(),
    }
}

fn translate_range(range: &mut KeyRange) {
    range.key = replace_prefix(&range.key, RESERVED, REPLACEMENT);
    range.end = replace_prefix(&range.end, RESERVED, REPLACEMENT);
}

fn translate_txn(request: &mut Txn) {
    request.compares.iter_mut().for_each(|compare| translate_range(&mut compare.range));
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match op {
            TxnOp::Range(range) => translate_range(&mut range.range),
            TxnOp::Put(put) => put.key = replace_prefix(&put.key, RESERVED, REPLACEMENT),
            TxnOp::Delete(delete) => translate_range(&mut delete.range),
            TxnOp::Txn(nested) => translate_txn(nested),
        }
    }
}

fn translate_keys(kvs: &mut [KeyValue]) {
    kvs.iter_mut().for_each(|kv| kv.key = replace_prefix(&kv.key, REPLACEMENT, RESERVED));
}

fn translate_response(response: &mut TxnResponse) {
    for response in &mut response.responses {
        match response {
            TxnOpResponse::Range(range) => translate_keys(&mut range.kvs),
            TxnOpResponse::Put(put) => translate_keys(put.prev.as_mut_slice()),
            TxnOpResponse::Delete(delete) => translate_keys(&mut delete.prevs),
            TxnOpResponse::Txn(nested) => translate_response(nested),
        }
    }
}

impl KeyValueStore for PrefixedStore {
    type Watch = PrefixedWatch;

    async fn range(&self, mut request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        translate_range(&mut request.range);
        let (header, mut response) = self.0.range(request).await?;
        translate_keys(&mut response.kvs);
        Ok((header, response))
    }

    async fn txn(&self, mut request: Txn) -> Result<(Header, TxnResponse), Error> {
        translate_txn(&mut request);
        let (header, mut response) = self.0.txn(request).await?;
        translate_response(&mut response);
        Ok((header, response))
    }

    async fn watch(&self, mut request: WatchRequest) -> Result<PrefixedWatch, Error> {
        translate_range(&mut request.range);
        self.0.watch(request).await.map(PrefixedWatch)
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.0.lease_grant(ttl).await
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<(), Error> {
        let (_, status) = self.0.lease_keep_alive(id).await?;
        if status.remaining.is_none() { Err(Rejection::LeaseNotFound { id }.into()) } else { Ok(()) }
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<(), Error> {
        self.0.lease_revoke(id).await.map(drop)
    }
}

/// A watch that returns events with the layer's original keys.
pub struct PrefixedWatch(Watch);

impl WatchStream for PrefixedWatch {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        let mut batch = self.0.next().await?;
        let changes = match &mut batch {
            Some(WatchBatch::Changes(changes)) => &mut changes[..],
            Some(WatchBatch::Part(change)) => std::slice::from_mut(change),
            _ => &mut [],
        };
        for event in changes.iter_mut().flat_map(|change| &mut change.events) {
            translate_keys(std::slice::from_mut(&mut event.kv));
            translate_keys(event.prev.as_mut_slice());
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::Compare;

    use super::*;

    #[test]
    fn keys_are_translated_in_both_directions() {
        let check = |key: &'static str, here: &'static str| {
            let moved = replace_prefix(&key.into(), RESERVED, REPLACEMENT);
            assert_eq!(moved, here);
            assert_eq!(replace_prefix(&moved, REPLACEMENT, RESERVED), key);
        };
        check("_rk/t/1", "q/t/1");
        check("_rk0", "q0");
        let nested =
            Txn::new().when([Compare::version("_rk/t/1").equals(0)]).then([TxnOp::put("_rk/t/1", "")]);
        let mut request = Txn::new().otherwise([TxnOp::Txn(nested)]);
        translate_txn(&mut request);
        let bytes = format!("{request:?}");
        assert!(!bytes.contains("_rk") && bytes.matches("q/t/1").count() == 2, "{bytes}");
    }
}
