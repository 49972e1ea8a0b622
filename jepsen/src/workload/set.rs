//! Adds elements, each as a key that no other operation writes. At the end every member is asked
//! for all of them.

use std::time::Duration;

use raft_kv::{Client, Error, Header, KeyRange, PutRequest, RangeRequest, Reply};

use super::{RecordingClient, RunState, Runner, Workload};
use crate::checker::workloads::ELEMENT;
use crate::history::{Event, Function};
use crate::interning::SharedStr;

/// The `set` workload.
pub static WORKLOAD: Workload = Workload {
    name: "set",
    about: "Adds elements, which must all exist at the end",
    prefix: ELEMENT,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Add, run.seconds * 3), (Function::FinalRead, run.nodes)],
    final_check: Some(|state, limit| Box::pin(read_everywhere(state, limit))),
};

/// Elements read in one request.
const PAGE_SIZE: i64 = 10_000;

/// Adds elements until the run is over.
async fn run(mut client: RecordingClient) {
    let mut count = 0;
    while !client.is_over() {
        count += 1;
        let element = format!("{ELEMENT}{}-{count}", client.process());
        let invoke =
            Event::new(Function::Add).with_key(element.as_str()).with_value(element.as_str());
        client.put(invoke, PutRequest::new(element.clone(), element)).await;
        client.think().await;
    }
}

/// Reads all elements from each member.
async fn read_everywhere(state: RunState, limit: Duration) -> Result<(), String> {
    let ask = |state: RunState, member| async move {
        let invoke = Event::new(Function::FinalRead);
        let mut client = state.client_pinned_to(member);
        client.operate(invoke, read_all, |end, elements| end.elements = elements).await.is_some()
    };
    state.check_each("all elements", limit, ask).await
}

async fn read_all(connection: Client) -> Result<(Header, Vec<SharedStr>), Error> {
    let all_elements = KeyRange::prefix(ELEMENT);
    let mut request = RangeRequest::new(all_elements.clone()).limit(PAGE_SIZE).keys_only();
    let mut elements = Vec::new();
    let mut first = None;
    loop {
        let Reply { header, body: page } = connection.range(request.clone()).await?;
        // Later pages are read at the revision of the first.
        let first_header = first.get_or_insert(header).to_owned();
        elements
            .extend(page.kvs.iter().map(|kv| SharedStr::from(String::from_utf8_lossy(&kv.key))));

        let (true, Some(last)) = (page.more, page.kvs.last()) else {
            return Ok((first_header, elements));
        };

        // Appending a zero byte gives the smallest key that is greater than the last key.
        let mut next = last.key.to_vec();
        next.push(0);
        request.range = KeyRange::span(next, all_elements.end.clone());
        request.revision = first_header.revision;
    }
}
