//! Moves money between accounts, with transactions that compare the balances they have read. Other
//! clients read all accounts at once, at the current or an old revision.
//!
//! The detail of `transfer` has the two balances after it; the detail of a completed `balances` has
//! all balances.

use std::collections::BTreeMap;

use raft_kv::{
    Client, Compare, Error, Header, KeyValue, RangeRequest, Rejection, Reply, Txn, TxnOp,
};
use rand::RngExt;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::{ACCOUNTS, BANK, TOTAL};
use crate::history::{Detail, Event, Function, Kind};

/// The `bank` workload.
pub static WORKLOAD: Workload = Workload {
    name: "bank",
    about: "Transfers between accounts, whose total must not change",
    prefix: BANK,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| {
        vec![(Function::Balances, run.seconds * 2), (Function::Transfer, run.seconds / 2)]
    },
    final_check: None,
};

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    while !client.is_over() && !open(&mut client).await {
        client.think().await;
    }

    let mut last_revision = 0;
    while !client.is_over() {
        let end = if client.rng().random_bool(0.5) {
            let revision = if client.rng().random_bool(0.2) { last_revision } else { 0 };
            read(&mut client, revision).await
        } else {
            transfer(&mut client).await
        };
        last_revision = last_revision.max(end.and_then(|end| end.revision).unwrap_or(0));
        client.think().await;
    }
}

fn account(number: u32) -> String {
    format!("{BANK}{number}")
}

/// Writes the balances if all compares hold. Returns the end event if they were written, and
/// whether the store answered.
async fn set_balances(
    client: &mut RecordingClient,
    compares: Vec<Compare>,
    balances: BTreeMap<String, i64>,
) -> (Option<Event>, bool) {
    let puts =
        balances.iter().map(|(account, amount)| TxnOp::put(account.clone(), amount.to_string()));
    let request = Txn::new().when(compares).then(puts);

    let mut answered = false;
    let reply = |end: &mut Event, response: raft_kv::TxnResponse| {
        answered = true;
        if !response.succeeded {
            // Another client was faster.
            end.kind = Kind::Fail;
        }
    };

    let invoke = Event::new(Function::Transfer).with_detail(&balances);
    let end = client.operate(invoke, async |connection| connection.txn(request).await, reply).await;
    (end, answered)
}

/// Creates the accounts in one transaction, unless another client has. Returns whether they exist.
async fn open(client: &mut RecordingClient) -> bool {
    let accounts =
        (0..ACCOUNTS).map(|number| (account(number), TOTAL / i64::from(ACCOUNTS))).collect();
    set_balances(client, vec![Compare::version(account(0)).equals(0)], accounts).await.1
}

/// Reads two accounts and moves part of the first balance, if both are still unchanged.
async fn transfer(client: &mut RecordingClient) -> Option<Event> {
    let from = client.rng().random_range(0..ACCOUNTS);
    let to = (from + client.rng().random_range(1..ACCOUNTS)) % ACCOUNTS;
    let part = client.rng().random_range(0.0..1.0);

    let connection = client.connection().await?;
    let reads = [from, to].map(|number| TxnOp::get(account(number)));
    // This read is not recorded in the history; only the transfer is.
    let response = connection.txn(Txn::new().then(reads)).await.ok()?;
    let accounts: Vec<KeyValue> = response.body.responses.into_iter().filter_map(only).collect();
    let [giver, taker] = &accounts[..] else { return None };

    let part = (amount(giver) as f64 * part) as i64 + 1;
    if part > amount(giver) {
        return None;
    }

    let unchanged = |kv: &KeyValue| Compare::mod_revision(kv.key.clone()).equals(kv.mod_revision);
    let after =
        BTreeMap::from([(name(giver), amount(giver) - part), (name(taker), amount(taker) + part)]);
    set_balances(client, vec![unchanged(giver), unchanged(taker)], after).await.0
}

fn only(response: raft_kv::TxnOpResponse) -> Option<KeyValue> {
    match response {
        raft_kv::TxnOpResponse::Range(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}

fn name(kv: &KeyValue) -> String {
    String::from_utf8_lossy(&kv.key).into_owned()
}

/// An invalid number counts as zero, which the check of the total will detect.
fn amount(kv: &KeyValue) -> i64 {
    std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

async fn read(client: &mut RecordingClient, revision: i64) -> Option<Event> {
    let request = RangeRequest::prefix(BANK).at_revision(revision);
    let invoke = Event::new(Function::Balances);
    let operation = async |connection: Client| match connection.range(request).await {
        Ok(Reply { header, body: response }) => Ok((header, Some(response))),
        // The revision has been compacted.
        Err(Error::Rejected(Rejection::Compacted { .. })) => Ok((Header::default(), None)),
        Err(error) => Err(error),
    };
    let reply = |end: &mut Event, response: Option<raft_kv::RangeResponse>| match response {
        Some(response) => {
            let balances: BTreeMap<String, i64> =
                response.kvs.iter().map(|kv| (name(kv), amount(kv))).collect();
            end.detail = Some(Detail::new(&balances));
        }
        None => end.kind = Kind::Fail,
    };
    client.operate(invoke, operation, reply).await
}
