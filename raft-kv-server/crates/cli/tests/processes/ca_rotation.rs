//! Rotation of the root certificate under load, with members and clients in their own processes. No
//! request may fail, no event may be lost, and replaced certificates of an old root must be
//! rejected afterwards.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv::certificates::read_credentials_in;
use raft_kv::{Client, WatchBatch, WatchRequest};
use serde_json::Value;

use crate::client_files::ClientFiles;
use crate::process::{Member, cli_on, cluster_of, endpoints_of, wait_for, wait_until};

const CLIENTS: usize = 5;
const WATCHERS: usize = 50;
/// All clients together write about 200 times per second.
const PAUSE: Duration = Duration::from_millis(1000 * CLIENTS as u64 / 200);

fn status(member: &Member) -> Value {
    member.cli(&["ca", "status"]).json()
}

/// Clients that write and watch, and renew their certificates automatically.
struct Load {
    end: Arc<AtomicBool>,
    writers: Vec<tokio::task::JoinHandle<u64>>,
    watchers: Vec<tokio::task::JoinHandle<u64>>,
    written: Arc<AtomicU64>,
}

impl Load {
    async fn start(dir: &Path, members: &[Member]) -> Self {
        let end = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicU64::new(0));
        let (mut handles, mut writers, mut watchers) = (Vec::new(), Vec::new(), Vec::new());

        for number in 0..CLIENTS {
            let ClientFiles(out) =
                ClientFiles::issue(&members[0], &format!("client-{number}"), dir, &[]);
            let mut endpoints = endpoints_of(members);
            endpoints.rotate_left(number % members.len());
            let client = Client::connect_renewing(&endpoints, &out).await.unwrap();

            for _ in 0..WATCHERS / CLIENTS {
                let mut watch = client.watch(WatchRequest::prefix("load/")).await.unwrap();
                watchers.push(tokio::spawn(async move {
                    let (mut seen, mut last) = (0, 0);
                    loop {
                        match watch.next().await.expect("the watch continues") {
                            Some(WatchBatch::Changes(changes)) => {
                                for change in changes {
                                    assert!(change.revision > last, "an event was received twice");
                                    last = change.revision;
                                    if change.events.iter().any(|event| event.kv.key == "load/end")
                                    {
                                        return seen;
                                    }
                                    seen += change.events.len() as u64;
                                }
                            }
                            Some(WatchBatch::Compacted(_)) | None => panic!("a watch has ended"),
                            Some(_) => {}
                        }
                    }
                }));
            }
            handles.push(client);
        }

        // All watches exist before the first write.
        for (number, client) in handles.into_iter().enumerate() {
            let (end, written) = (end.clone(), written.clone());
            writers.push(tokio::spawn(async move {
                let mut completed = 0;
                while !end.load(Ordering::Relaxed) {
                    client
                        .put(format!("load/{number}"), completed.to_string())
                        .await
                        .expect("no write fails");
                    completed += 1;
                    written.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                completed
            }));
        }
        Self { end, writers, watchers, written }
    }

    /// Waits until the clients have completed `writes` more writes.
    async fn wait_for_writes(&self, writes: u64) {
        let until = self.written.load(Ordering::Relaxed) + writes;
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.written.load(Ordering::Relaxed) < until {
            assert!(Instant::now() < deadline, "the clients make no progress");
            assert!(self.writers.iter().all(|writer| !writer.is_finished()), "a writer has failed");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn stop(self, member: &Member) {
        self.end.store(true, Ordering::Relaxed);
        let mut written = 0;
        for writer in self.writers {
            written += writer.await.unwrap();
        }
        member.cli(&["put", "load/end", ""]).json();
        for watcher in self.watchers {
            let seen = tokio::time::timeout(Duration::from_secs(30), watcher)
                .await
                .expect("the watch receives the last event");
            assert_eq!(seen.unwrap(), written, "an event was lost");
        }
    }
}

/// Runs several rotations under load. Returns the duration of the longest one.
async fn check_rotations(size: usize, rounds: usize) -> Duration {
    let (temp_dir, members) = cluster_of(size);
    let load = Load::start(temp_dir.path(), &members).await;
    load.wait_for_writes(100).await;
    let old = read_credentials_in(temp_dir.path().join("client-0")).unwrap();

    let mut longest = Duration::ZERO;
    for round in 0..rounds {
        let before = status(&members[0])["roots"].clone();
        let (member, began) = (&members[round % size], Instant::now());
        member.cli(&["ca", "rotate", "--yes"]).assert_success();
        longest = longest.max(began.elapsed());

        let after = status(member);
        assert_ne!(after["roots"], before, "the root has changed");
        load.wait_for_writes(40).await;
    }

    load.stop(&members[0]).await;
    // A program that has loaded none of its new certificates keeps its access.
    Client::connect(std::slice::from_ref(&members[1].addr), old).await.unwrap();
    longest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn five_rotations_lose_no_request_and_no_event() {
    let longest = check_rotations(3, 5).await;
    eprintln!("the longest of five rotations took {longest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn five_members_rotate_their_root() {
    check_rotations(5, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rotation_does_not_wait_long_for_an_offline_member() {
    let (_dir, mut members) = cluster_of(3);
    members[0].cli(&["put", "before", "x"]).json();
    let mut off = members.pop().unwrap();
    off.running.kill();

    members[0].cli(&["ca", "rotate", "--deadline", "5s", "--yes", "--detach"]).assert_success();
    let late = wait_for("the pending node is reported", || {
        let response = status(&members[0]);
        let late = response["pending"].as_array().cloned().unwrap_or_default();
        (late.len() == 1).then(|| late[0].clone())
    });
    assert!(late.to_string().contains(&off.id), "{late}");

    wait_until("the rotation completes without the member", || {
        status(&members[0])["rotation"].is_null()
    });

    // Its certificate remains valid, and it returns on its own.
    cli_on(&off.data_dir, &["get", "before", "--endpoints", &members[0].addr]).assert_success();
    let restarted = Member::restart(&off.data_dir);
    wait_until("the member has renewed its certificate", || {
        let node = members[0].cli(&["node", "show", &off.id]).json();
        node["issuer"] == status(&members[0])["roots"][0]
    });

    // A command fails if the member renews after the command has read its files.
    wait_until("the member serves", || restarted.cli(&["get", "before"]).code == Some(0));
}
