//! A feed of all keys, and `raft-kv feed read` as its consumer, which is killed again and again.
//!
//! Each `consume` is the life of one such process, with a [`ConsumerDetail`] at its end.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_kv::feeds::Feed;
use rand::Rng;
use serde_json::Value;
use test_kit::Process;
use tokio::time::sleep;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::{ConsumerDetail, DeliveredChange};
use crate::history::{Event, Function, text_of};

/// See the module documentation.
pub static WORKLOAD: Workload = Workload {
    name: "feed",
    about: "A feed of all keys, whose consumer is killed again and again",
    prefix: "",
    runner: Runner::Single(|state| Box::pin(run(state.client(0, false)))),
    minimum: |_| vec![(Function::Consume, 2)],
    final_check: None,
};

const NAME: &str = "jepsen";
/// How long a consumer lives, and how long none runs after it, in milliseconds. In that time the history
/// may be compacted.
const LIFE: std::ops::Range<u64> = 500..4000;
const OUTAGE: std::ops::Range<u64> = 0..2000;
const PAUSE: Duration = Duration::from_millis(200);

async fn run(mut client: RecordingClient) {
    let Some(after) = create(&mut client).await else { return };
    while !client.is_over() {
        let process = start(&mut client);
        sleep(Duration::from_millis(client.rng().random_range(LIFE))).await;
        kill(&client, process, after, None);
        sleep(Duration::from_millis(client.rng().random_range(OUTAGE))).await;
    }
    let (goal, mut is_late) = (client.state().recorder.last_revision(), client.state().overtime());
    let mut process = start(&mut client);
    while !is_late() && position(&mut client).await < Some(goal) {
        sleep(PAUSE).await;
        if !process.is_running() {
            kill(&client, process, after, None);
            process = start(&mut client);
        }
    }
    kill(&client, process, after, Some(goal));
}

/// Returns the revision after which the feed begins; `None` if the run is over before it exists.
async fn create(client: &mut RecordingClient) -> Option<i64> {
    while !client.is_over() {
        if let Some(connection) = client.connection().await {
            // Whatever the outcome is, the next request shows it.
            let _ = connection.create_feed(Feed::new(NAME)).await;
        }
        if let Some(position) = position(client).await {
            return Some(position);
        }
        sleep(PAUSE).await;
    }
    None
}

async fn position(client: &mut RecordingClient) -> Option<i64> {
    Some(client.connection().await?.feed(NAME).await.ok()?.position)
}

fn start(client: &mut RecordingClient) -> Process {
    let (member, directory) = (client.any_member(), &client.state().directory);
    let command = directory.client_command(&["feed", "read", NAME], member);
    Process::start_in(directory.dir(), "feed", &command)
        .expect("the program that the members run can be started")
}

/// Kills a consumer, and records what it has printed.
fn kill(client: &RecordingClient, mut process: Process, after: i64, goal: Option<i64>) {
    process.kill();
    let lines = std::iter::from_fn(|| process.stdout.next_line());
    let changes =
        lines.map(|line| change(&line).unwrap_or_else(|| panic!("the feed delivered {line}"))).collect();
    let detail = ConsumerDetail { after, goal, changes };
    client.state().record_done(Event::new(Function::Consume).with_detail(&detail));
}

/// Reads a line of `feed read`.
fn change(line: &str) -> Option<DeliveredChange> {
    let event: Value = serde_json::from_str(line).ok()?;
    let text = |name: &str| match event[format!("{name}_base64")].as_str() {
        Some(bytes) => Some(text_of(&STANDARD.decode(bytes).ok()?)),
        None => event[name].as_str().map(str::to_owned),
    };
    let value = if event["type"] == "put" { Some(text("value")?) } else { None };
    Some((event["revision"].as_i64()?, text("key")?, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_as_watchers_record_them() {
        let put = r#"{"type":"put","revision":4,"key":"a","value_base64":"Yf8="}"#;
        assert_eq!(change(put), Some((4, "a".to_owned(), Some(text_of(b"a\xff")))));
        assert_eq!(change(r#"{"type":"delete","revision":5,"key":"a"}"#), Some((5, "a".to_owned(), None)));
        assert_eq!(change(r#"{"type":"put","revision":4,"key":"a"}"#), None);
    }
}
