//! Range requests with all kinds of options, at the current and old revisions, while other clients
//! write and delete neighboring keys and sometimes compact the history.
//!
//! The detail of `change` is its [`ChangeStep`]s and, at the end, how many keys they deleted. The
//! detail of `range` is the [`RangeQuery`] and, at the end, the [`RangeResult`]. The detail of
//! `compact` is the revision.

use raft_kv::kv::{SortOrder, SortTarget};
use raft_kv::{
    Client, DeleteRequest, Error, Header, KeyRange, RangeRequest, RangeResponse, Rejection, Reply,
    Txn, TxnOp, TxnOpResponse, TxnResponse,
};
use rand::RngExt;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::{ChangeStep, FoundKey, RANGES, RangeQuery, RangeResult, SortKey};
use crate::history::{Detail, Event, Function};

/// The `ranges` workload.
pub static WORKLOAD: Workload = Workload {
    name: "ranges",
    about: "Range requests at current and old revisions, during writes and compactions",
    prefix: RANGES,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Range, run.seconds * 2), (Function::Change, run.seconds)],
    final_check: None,
};

/// Number of keys.
const KEYS: u32 = 24;
/// Number of revisions that a compaction keeps.
const RETAINED_REVISIONS: i64 = 200;

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    let (mut count, mut known) = (0, 1);
    while !client.is_over() {
        let end = match client.rng().random_range(0..100) {
            0 => {
                let revision = client.state().needed().min(known - RETAINED_REVISIONS) - 1;
                compact(&mut client, revision).await
            }
            1..40 => {
                count += 1;
                let steps = steps(&mut client, count);
                change(&mut client, steps).await
            }
            _ => {
                let query = random_query(&mut client, known);
                range(&mut client, query).await
            }
        };
        known = known.max(end.and_then(|end| end.revision).unwrap_or(0));
        client.think().await;
    }
}

fn key(number: u32) -> String {
    format!("{RANGES}{number:02}")
}

/// Writes or deletes a few keys, each at most once.
fn steps(client: &mut RecordingClient, count: u32) -> Vec<ChangeStep> {
    let process = client.process();
    let rng = client.rng();
    if rng.random_bool(0.2) {
        let from = rng.random_range(0..KEYS);
        return vec![ChangeStep::Delete(key(from), key(from + rng.random_range(1..4)))];
    }

    let first = rng.random_range(0..KEYS);
    (0..rng.random_range(1..4))
        .map(|step| {
            let name = key((first + step * 5) % KEYS);
            let behind = format!("{name}+");
            if rng.random_bool(0.2) {
                ChangeStep::Delete(name, behind)
            } else {
                ChangeStep::Put(name, format!("{process}-{count}-{step}"))
            }
        })
        .collect()
}

/// Half of the requests read the current revision. The others read old, future or possibly
/// compacted revisions.
fn random_query(client: &mut RecordingClient, known: i64) -> RangeQuery {
    let rng = client.rng();
    let from = rng.random_range(0..KEYS);

    let to = match rng.random_range(0..4) {
        0 => String::new(),
        1 => key(KEYS),
        _ => key(from + rng.random_range(1..KEYS)),
    };
    let revision = match rng.random_range(0..20) {
        0..10 => 0,
        10..18 => rng.random_range((known - 2 * RETAINED_REVISIONS).max(1)..=known),
        18 => rng.random_range(1..=known),
        _ => known + 100_000,
    };

    let by = [
        SortKey::Key,
        SortKey::Key,
        SortKey::Version,
        SortKey::Create,
        SortKey::Mod,
        SortKey::Value,
    ][rng.random_range(0..6)];

    RangeQuery {
        from: key(from),
        to,
        limit: if rng.random_bool(0.5) { rng.random_range(1..8) } else { 0 },
        revision,
        since: if rng.random_bool(0.1) { (known - 50).max(1) } else { 0 },
        by,
        descend: rng.random_bool(0.5),
        keys: rng.random_bool(0.1),
        count: rng.random_bool(0.1),
        local: rng.random_bool(0.2),
    }
}

async fn compact(client: &mut RecordingClient, revision: i64) -> Option<Event> {
    if revision < 1 {
        return None;
    }
    let invoke = Event::new(Function::Compact).with_detail(&revision);
    let operation = async |connection: Client| Ok((connection.compact(revision, false).await?, ()));
    client.operate(invoke, operation, |end, ()| end.revision = None).await
}

async fn change(client: &mut RecordingClient, steps: Vec<ChangeStep>) -> Option<Event> {
    let ops = steps.iter().map(|step| match step {
        ChangeStep::Put(key, value) => TxnOp::put(key.clone(), value.clone()),
        ChangeStep::Delete(from, to) => {
            TxnOp::Delete(DeleteRequest::new(KeyRange::span(from.clone(), to.clone())))
        }
    });
    let request = Txn::new().then(ops);
    let invoke = Event::new(Function::Change).with_detail(&steps);
    let reply = |end: &mut Event, response: TxnResponse| {
        let removed = response.responses.iter().map(|response| match response {
            TxnOpResponse::Delete(response) => response.deleted,
            _ => 0,
        });
        end.detail = Some(Detail::new(&(steps, removed.sum::<i64>())));
    };
    client.operate(invoke, async |connection| connection.txn(request).await, reply).await
}

async fn range(client: &mut RecordingClient, query: RangeQuery) -> Option<Event> {
    let request = request(&query);
    let invoke = Event::new(Function::Range).with_detail(&(&query,));
    let operation = async |connection: Client| match connection.range(request).await {
        Ok(Reply { header, body: response }) => Ok((header, found(header.revision, response))),
        Err(Error::Rejected(Rejection::Compacted { compacted, .. })) => {
            Ok((Header::default(), RangeResult::Compacted(compacted)))
        }
        Err(Error::Rejected(Rejection::FutureRevision { current, .. })) => {
            Ok((Header { revision: current, ..Header::default() }, RangeResult::Future(current)))
        }
        Err(error) => Err(error),
    };
    let reply = |end: &mut Event, result: RangeResult| {
        end.detail = Some(Detail::new(&(&query, &result)));
        if query.local {
            // A serializable read may be outdated, so its revision says nothing about the order.
            end.revision = None;
        }
    };
    client.operate(invoke, operation, reply).await
}

fn request(query: &RangeQuery) -> RangeRequest {
    let sort_target = match query.by {
        SortKey::Key => SortTarget::Key,
        SortKey::Version => SortTarget::Version,
        SortKey::Create => SortTarget::Create,
        SortKey::Mod => SortTarget::Mod,
        SortKey::Value => SortTarget::Value,
    };
    RangeRequest {
        range: KeyRange::span(query.from.clone(), query.to.clone()),
        limit: query.limit,
        revision: query.revision,
        sort_order: if query.descend { SortOrder::Descend } else { SortOrder::Ascend },
        sort_target,
        serializable: query.local,
        keys_only: query.keys,
        count_only: query.count,
        min_mod_revision: query.since,
        ..RangeRequest::default()
    }
}

fn found(at: i64, response: RangeResponse) -> RangeResult {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let rows = response.kvs.iter().map(|kv| FoundKey {
        key: text(&kv.key),
        value: text(&kv.value),
        create: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
    });
    RangeResult::Found { at, rows: rows.collect(), more: response.more, count: response.count }
}
