//! Reads, writes and compare-and-sets on a few keys. No value is written twice, so a read
//! identifies the write it saw.

use raft_kv::{Compare, KeyValue, PutRequest, RangeRequest, Txn, TxnOp, TxnOpResponse};
use rand::RngExt;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::REGISTER;
use crate::history::{Event, Function};

/// The `register` workload.
pub static WORKLOAD: Workload = Workload {
    name: "register",
    about: "Reads, writes and compare-and-sets on few keys",
    prefix: REGISTER,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| {
        let each = run.seconds * 3;
        vec![(Function::Read, each), (Function::Write, each / 2), (Function::Cas, each / 2)]
    },
    final_check: None,
};

/// Keys that all clients use at the same time.
const KEYS: u32 = 3;
/// The number of operations in the whole run after which the clients switch to new keys. This
/// bounds the search for an order of the operations.
const OPERATIONS_PER_GENERATION: u64 = 5000;

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    let (mut count, mut generation) = (0, 0);
    let mut last: [Option<String>; KEYS as usize] = Default::default();
    while !client.is_over() {
        let now = client.state().recorder.operations() / OPERATIONS_PER_GENERATION;
        if now != generation {
            generation = now;
            last = Default::default();
        }

        if generation > 0 && client.rng().random_bool(0.02) {
            // Keys that are no longer written must keep their last value.
            let (before, number) =
                (client.rng().random_range(0..generation), client.rng().random_range(0..KEYS));
            read(&mut client, format!("r/{before}/{number}")).await;
            continue;
        }

        let number = client.rng().random_range(0..KEYS);
        let last_value = last[number as usize].clone();
        let key = format!("r/{generation}/{number}");
        count += 1;
        let value = format!("{}-{count}", client.process());
        let end = match (client.rng().random_range(0..4), last_value) {
            (0, _) => write(&mut client, key, value).await,
            (1, Some(expected)) => compare_and_set(&mut client, key, expected, value).await,
            _ => read(&mut client, key).await,
        };

        if let Some(end) = end {
            last[number as usize] = end.value.map(|value| value.to_string());
        }
        client.think().await;
    }
}

async fn read(client: &mut RecordingClient, key: String) -> Option<Event> {
    let request = RangeRequest::key(key.clone());
    let invoke = Event::new(Function::Read).with_key(key);
    let operation = async |connection: raft_kv::Client| connection.range(request).await;
    client.operate(invoke, operation, |end, response| found(end, response.kvs.first())).await
}

async fn write(client: &mut RecordingClient, key: String, value: String) -> Option<Event> {
    let request = PutRequest::new(key.clone(), value.clone());
    client.put(Event::new(Function::Write).with_key(key).with_value(value), request).await
}

async fn compare_and_set(
    client: &mut RecordingClient,
    key: String,
    expected: String,
    value: String,
) -> Option<Event> {
    let request = Txn::new()
        .when([Compare::value(key.clone()).equals(expected.clone())])
        .then([TxnOp::put(key.clone(), value.clone())])
        .otherwise([TxnOp::get(key.clone())]);
    let invoke = Event {
        expected: Some(expected.into()),
        ..Event::new(Function::Cas).with_key(key).with_value(value)
    };
    let operation = async |connection: raft_kv::Client| connection.txn(request).await;
    let reply = |end: &mut Event, response: raft_kv::TxnResponse| {
        end.swapped = Some(response.succeeded);
        if let Some(TxnOpResponse::Range(range)) = response.responses.first() {
            found(end, range.kvs.first());
        }
    };
    client.operate(invoke, operation, reply).await
}

fn found(end: &mut Event, kv: Option<&KeyValue>) {
    end.value = kv.map(|kv| String::from_utf8_lossy(&kv.value).into());
    end.found_at = kv.map(|kv| kv.mod_revision);
}
