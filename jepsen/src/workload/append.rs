//! Transactions that read lists and append to them. Every element is appended only once, so a list
//! shows the order of its writes. Only a few lists are used at a time; a full list is replaced by a
//! new one.

use std::collections::BTreeSet;

use raft_kv::{Client, Compare, Error, Header, Reply, Txn, TxnOp, TxnOpResponse};
use rand::RngExt;

use super::{RecordingClient, Runner, Workload};
use crate::history::{Event, Function, Kind, ListStep};
use crate::interning::SharedStr;

/// The `append` workload.
pub static WORKLOAD: Workload = Workload {
    name: "append",
    about: "Transactions that read lists and append to them",
    prefix: "l/",
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Txn, run.seconds * 3 / 2)],
    final_check: None,
};
/// Lists that all clients use at the same time.
const LISTS: u32 = 3;
/// Number of elements after which a client switches to new lists.
const MAX_LIST_LENGTH: usize = 40;
/// Maximum number of steps in a transaction.
const STEPS: u32 = 4;

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    let (mut count, mut generation) = (0, 0);
    while !client.is_over() {
        let steps: Vec<ListStep> = (0..client.rng().random_range(1..=STEPS))
            .map(|_| {
                let k = format!("l/{generation}/{}", client.rng().random_range(0..LISTS)).into();
                count += 1;
                let v = format!("{}-{count}", client.process()).into();
                if client.rng().random_bool(0.5) {
                    ListStep::Append { k, v }
                } else {
                    ListStep::R { k, v: None }
                }
            })
            .collect();

        let invoke = Event { txn: steps.clone(), ..Event::new(Function::Txn) };
        let response = |end: &mut Event, steps| match steps {
            Some(steps) => end.txn = steps,
            // Another client changed the lists first, and nothing was written.
            None => end.kind = Kind::Fail,
        };
        let end = client
            .operate(invoke, async |connection| execute(connection, steps).await, response)
            .await;

        let full = |step: &ListStep| matches!(step, ListStep::R { v: Some(list), .. } if list.len() >= MAX_LIST_LENGTH);
        if end.is_some_and(|end| end.txn.iter().any(full)) {
            generation += 1;
        }
        client.think().await;
    }
}

/// Executes the steps. Returns them with what was read, or `None` if a list changed between the
/// read and the write.
async fn execute(
    connection: Client,
    mut steps: Vec<ListStep>,
) -> Result<(Header, Option<Vec<ListStep>>), Error> {
    let keys: Vec<SharedStr> =
        steps.iter().map(key).collect::<BTreeSet<_>>().into_iter().cloned().collect();
    let read = Txn::new().then(keys.iter().map(|key| TxnOp::get(key.to_string())));
    let Reply { header: seen, body: response } = connection.txn(read).await?;

    let mut compares = Vec::new();
    let mut lists: Vec<Vec<SharedStr>> = Vec::new();
    for (key, response) in keys.iter().zip(response.responses) {
        let TxnOpResponse::Range(range) = response else {
            unreachable!("a range request returns a range response")
        };
        let kv = range.kvs.into_iter().next();
        let revision = kv.as_ref().map_or(0, |kv| kv.mod_revision);
        compares.push(Compare::mod_revision(key.to_string()).equals(revision));
        let text = kv.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).unwrap_or_default();
        lists.push(text.split_whitespace().map(SharedStr::from).collect());
    }

    let mut changed = BTreeSet::new();
    for step in &mut steps {
        let at =
            keys.iter().position(|known| known == key(step)).expect("each step's key was read");
        match step {
            ListStep::R { v, .. } => *v = Some(lists[at].clone()),
            ListStep::Append { v, .. } => {
                lists[at].push(v.clone());
                changed.insert(at);
            }
        }
    }

    if changed.is_empty() {
        return Ok((seen, Some(steps)));
    }

    let puts = changed.into_iter().map(|at| TxnOp::put(keys[at].to_string(), lists[at].join(" ")));
    let request = Txn::new().when(compares).then(puts);
    let Reply { header, body: response } = connection.txn(request).await?;
    Ok((header, response.succeeded.then_some(steps)))
}

fn key(step: &ListStep) -> &SharedStr {
    match step {
        ListStep::R { k, .. } | ListStep::Append { k, .. } => k,
    }
}
