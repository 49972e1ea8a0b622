//! Snapshot transfers: the received files are identical to the sent ones, or the transfer is
//! rejected.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;

fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut all: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap())
        .map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()))
        .collect();
    all.sort();
    all
}

fn snapshot() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, len) in
        [("000001.sst", 700_000), ("CURRENT", 16), ("empty", 0), ("exact", 256 * 1024)]
    {
        let content: Vec<u8> = (0..len).map(|n: u32| (n % 251) as u8).collect();
        fs::write(dir.path().join(name), content).unwrap();
    }
    dir
}

/// Result of a transfer: the results of both sides, the bytes sent, and the bytes reused.
struct TransferOutcome {
    sent: Result<(), BulkError>,
    received: Result<(), BulkError>,
    bytes: u64,
    reused: u64,
}

/// Sends `from` and receives it into `into`, with a limit of `max` bytes.
async fn transfer(from: &Path, into: &Path, max: u64, rate: u64) -> TransferOutcome {
    observed_transfer(from, into, max, rate, &mut |_| {}).await
}

/// Like [`transfer`], but calls `on_file_complete` after each file.
async fn observed_transfer(
    from: &Path,
    into: &Path,
    max: u64,
    rate: u64,
    on_file_complete: &mut (dyn FnMut(&Path) + Send),
) -> TransferOutcome {
    let ours = TestCa::new(CLUSTER);
    let (one, two) = (ours.manager(1), ours.manager(2));
    let (to, transfers, pace) =
        (addr(&two), Arc::new(SnapshotTransfers::default()), TransferRateLimit::new(rate));
    let (out, arriving) = (transfers.send(NodeId(2)), transfers.receive(NodeId(1)));

    let receive = async {
        let Some(AcceptedConnection::Bulk(bulk)) = two.accept().await else {
            panic!("no snapshot")
        };
        let incoming = bulk.incoming().await.unwrap();
        assert_eq!(incoming.from, NodeId(1));
        assert_eq!(&incoming.header[..], &b"index 7"[..]);
        incoming.receive_into(into, max, &arriving, on_file_complete).await
    };

    let send = one.send_snapshot(NodeId(2), &to, "index 7".into(), from, (&pace, &out));
    let (sent, received) = tokio::join!(send, receive);

    let (bytes, reused, _) = out.totals();
    if sent.is_ok() {
        assert_eq!(
            (arriving.totals().0, arriving.totals().1),
            (bytes, reused),
            "both sides have the same counts"
        );
    }
    TransferOutcome { sent, received, bytes, reused }
}

#[test]
fn a_directory_is_transferred_unchanged() {
    run(async {
        let (from, into) = (snapshot(), tempfile::tempdir().unwrap());
        let into = into.path().join("fresh");
        let first = transfer(from.path(), &into, 10_000_000, 0).await;
        first.received.unwrap();
        first.sent.unwrap();

        assert_eq!(files(from.path()), files(&into));
        let all: u64 = files(from.path()).iter().map(|(_, content)| content.len() as u64).sum();
        assert_eq!(first.bytes, all);
        assert_eq!(first.reused, 0);

        // The transfer was complete, but the receiver stopped before the installation: nothing is
        // sent twice.
        let again = transfer(from.path(), &into, 10_000_000, 0).await;
        again.received.unwrap();
        again.sent.unwrap();
        assert_eq!(files(from.path()), files(&into));
        assert_eq!(again.bytes, 0);
        assert_eq!(again.reused, all);
    });
}

#[test]
fn the_rate_limit_is_respected() {
    run(async {
        let (from, into) = (snapshot(), tempfile::tempdir().unwrap());
        let since = std::time::Instant::now();
        transfer(from.path(), into.path(), 10_000_000, 3_000_000).await.sent.unwrap();
        assert!(since.elapsed() > Duration::from_millis(300), "{:?}", since.elapsed());
    });
}

#[test]
fn the_rate_limit_is_shared_by_all_receivers() {
    run(async {
        let pace = TransferRateLimit::new(1_000_000);
        let since = std::time::Instant::now();
        let acquire = || async {
            for _ in 0..10 {
                pace.acquire(10_000).await;
            }
        };
        tokio::join!(acquire(), acquire(), acquire());
        assert!(since.elapsed() >= Duration::from_millis(290), "{:?}", since.elapsed());
    });
}

/// Content of the receiver's file before an attempt.
#[derive(Debug, Clone)]
enum Existing {
    Nothing,
    /// The start of the file, in percent.
    Part(usize),
    /// The start of the file with one flipped bit, with its position in percent.
    Damaged(usize, usize),
    /// The whole file with additional bytes.
    Longer,
    /// A file of the same name from another member's copy.
    Other(Vec<u8>),
}

fn left() -> impl Strategy<Value = Existing> {
    prop_oneof![
        Just(Existing::Nothing),
        (0..=100usize).prop_map(Existing::Part),
        (1..=100usize, 0..100usize).prop_map(|(part, at)| Existing::Damaged(part, at)),
        Just(Existing::Longer),
        prop::collection::vec(any::<u8>(), 1..2000).prop_map(Existing::Other),
    ]
}

/// Writes the existing part of `content` to `path`. Returns how many bytes can be reused.
fn leave(left: &Existing, content: &[u8], path: &Path) -> usize {
    let part = |percent: usize| content[..content.len() * percent / 100].to_vec();
    let (bytes, right) = match left {
        Existing::Nothing => return 0,
        Existing::Part(percent) => (part(*percent), true),
        Existing::Damaged(percent, at) => {
            let mut bytes = part(*percent);
            let position = bytes.len() * at / 100;
            if let Some(byte) = bytes.get_mut(position) {
                *byte ^= 16;
            }
            (bytes, false)
        }
        Existing::Longer => ([content, b"more"].concat(), false),
        Existing::Other(bytes) => (bytes.clone(), content.starts_with(bytes)),
    };
    fs::write(path, &bytes).unwrap();
    if right { bytes.len() } else { 0 }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// Whatever exists before the transfer, the completed files are identical to the sender's, and
    /// correct data is not sent again.
    #[test]
    fn completed_files_equal_the_senders_whatever_existed_before(
        left in prop::collection::vec((0..40_000usize, left()), 1..5),
        extra in any::<bool>(),
    ) {
        run(async {
            let (from, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let (mut all, mut right) = (0, 0);

            for (number, (len, left)) in left.iter().enumerate() {
                let name = format!("{number}.sst");
                let content: Vec<u8> = (0..*len).map(|at| (at * 7 + at / 256 + number) as u8).collect();
                fs::write(from.path().join(&name), &content).unwrap();
                all += content.len();
                right += leave(left, &content, &into.path().join(&name));
            }
            if extra {
                fs::write(into.path().join("77.sst"), "of another copy").unwrap();
            }

            let outcome = transfer(from.path(), into.path(), 10_000_000, 0).await;
            outcome.sent.unwrap();
            outcome.received.unwrap();
            assert_eq!(files(from.path()), files(into.path()));
            assert_eq!(outcome.bytes, (all - right) as u64);
            assert_eq!(outcome.reused, right as u64);
        });
    }
}

/// Runs a transfer that is interrupted repeatedly. Data that arrived is never sent again.
#[test]
fn an_interrupted_transfer_resumes() {
    run(async {
        let (from, into) = (snapshot(), tempfile::tempdir().unwrap());
        let all: u64 = files(from.path()).iter().map(|(_, content)| content.len() as u64).sum();
        let ours = TestCa::new(CLUSTER);
        let (mut tries, mut passed) = (0, 0);

        loop {
            tries += 1;
            let (one, two) = (ours.manager(1), ours.manager(2));
            let (to, transfers, pace) = (
                addr(&two),
                Arc::new(SnapshotTransfers::default()),
                TransferRateLimit::new(2_000_000),
            );
            let (out, arriving) = (transfers.send(NodeId(2)), transfers.receive(NodeId(1)));
            let receive = async {
                let Some(AcceptedConnection::Bulk(bulk)) = two.accept().await else {
                    panic!("no snapshot")
                };
                bulk.incoming()
                    .await
                    .unwrap()
                    .receive_into(into.path(), all, &arriving, &mut |_| {})
                    .await
            };
            let broken = async {
                while arriving.totals().0 < 200_000 {
                    tokio::task::yield_now().await;
                }
            };
            let send = one.send_snapshot(NodeId(2), &to, Bytes::new(), from.path(), (&pace, &out));
            let both = async { tokio::join!(send, receive) };
            let is_complete = tokio::select! {
                biased;
                (sent, received) = both => { sent.unwrap(); received.unwrap(); true }
                () = broken => false,
            };
            passed += arriving.totals().0;
            if is_complete {
                break;
            }
        }

        assert_eq!(files(from.path()), files(into.path()));
        // A chunk that was not on disk at the interruption is sent again. A chunk that was just
        // written was not counted.
        let chunks = tries * limits::BULK_CHUNK_BYTES as u64;
        assert!(tries > 1 && passed.abs_diff(all) < chunks, "{tries} tries, {passed} of {all}");
    });
}

/// Otherwise, the remains of several interrupted snapshots would fill the receiver's disk.
#[test]
fn unneeded_files_are_removed_before_new_files_arrive() {
    run(async {
        let (from, into) = (snapshot(), tempfile::tempdir().unwrap());
        let (needed, unneeded) = (into.path().join("exact"), into.path().join("999999.sst"));
        fs::copy(from.path().join("exact"), &needed).unwrap();
        fs::write(&unneeded, "from an earlier snapshot").unwrap();

        let mut new_files_beside_it = 0;
        let mut count =
            |file: &Path| new_files_beside_it += u32::from(file != needed && unneeded.exists());
        let outcome =
            observed_transfer(from.path(), into.path(), u64::MAX, 1 << 30, &mut count).await;

        assert_eq!(outcome.received, Ok(()));
        assert_eq!(outcome.reused, 256 * 1024);
        assert_eq!(new_files_beside_it, 0);
        assert_eq!(files(from.path()), files(into.path()));
    });
}

#[test]
fn a_too_large_transfer_is_rejected_on_both_sides() {
    run(async {
        let (from, into) = (snapshot(), tempfile::tempdir().unwrap());
        let TransferOutcome { sent, received, .. } =
            transfer(from.path(), into.path(), 1000, 0).await;
        assert!(received.unwrap_err().to_string().contains("exceed the receiver's limit"));
        assert!(sent.unwrap_err().to_string().contains("exceed the receiver's limit"));
        assert!(files(into.path()).is_empty());
        // A file that can't be written.
        fs::create_dir(into.path().join("CURRENT")).unwrap();
        let TransferOutcome { sent, received, .. } =
            transfer(from.path(), into.path(), 10_000_000, 0).await;
        assert!(matches!(received, Err(BulkError::Storage(_))));
        assert!(sent.unwrap_err().to_string().contains("the receiver's disk"));
    });
}

#[test]
fn a_directory_with_subdirectories_is_not_sent() {
    run(async {
        let from = tempfile::tempdir().unwrap();
        fs::create_dir(from.path().join("directory")).unwrap();
        let ours = TestCa::new(CLUSTER);
        let one = ours.manager(1);
        let (transfers, pace) = (Arc::new(SnapshotTransfers::default()), TransferRateLimit::new(0));
        let out = transfers.send(NodeId(2));
        let sent =
            one.send_snapshot(NodeId(2), "127.0.0.1:1", Bytes::new(), from.path(), (&pace, &out));
        assert!(matches!(sent.await, Err(BulkError::Storage(_))));
    });
}

/// Returns the receiver's result for `frames` that a member sends directly.
async fn receive_frames(frames: Vec<Bytes>, into: &Path) -> Result<(), BulkError> {
    let ours = TestCa::new(CLUSTER);
    let (one, two) = (ours.manager(1), ours.manager(2));
    let to = addr(&two);
    let send = async {
        let connection = one.dial(ConnectionPurpose::Bulk, &to, Some(NodeId(2))).await.unwrap();
        let (mut send, mut recv) = connection.quic.open_bi().await.unwrap();
        let _ = crate::frame::write_frames(&mut send, frames).await;
        let _ = send.finish();
        let _ = recv.read_to_end(10_000).await;
    };
    let arriving = Arc::new(SnapshotTransfers::default()).receive(NodeId(1));
    let receive = async {
        let Some(AcceptedConnection::Bulk(bulk)) = two.accept().await else {
            panic!("no snapshot")
        };
        bulk.incoming().await?.receive_into(into, 1000, &arriving, &mut |_| {}).await
    };
    tokio::join!(send, receive).1
}

/// Transfers one file after `bend` has changed its frames.
async fn transfer_modified(
    name: &str,
    bend: impl FnOnce(&mut Vec<Bytes>),
    into: &Path,
) -> Result<(), BulkError> {
    let mut frames = crate::bulk::transfer_frames(name, 0, b"hundred bytes, nearly");
    bend(&mut frames);
    receive_frames(frames, into).await
}

#[test]
fn corrupted_frames_are_detected() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let into = |name: &str| dir.path().join(name);
        transfer_modified("file", |_| {}, &into("good")).await.unwrap();

        let check = async |case: &str, name: &str, bend: fn(&mut Vec<Bytes>), expect: &str| {
            let text = transfer_modified(name, bend, &into(case)).await.unwrap_err().to_string();
            assert!(text.contains(expect), "{text:?} does not contain {expect:?}");
        };

        check("flip", "file", |frames| flip(&mut frames[2]), "the checksum of a chunk").await;
        check("short", "file", |frames| drop(frames.pop()), "connection was lost").await;
        check("shorter", "file", |frames| drop(frames.drain(2..)), "connection was lost").await;
        check("empty", "file", |frames| frames[2] = "abcd".into(), "length").await;
        check("digest", "file", |frames| flip(&mut frames[3]), "the checksum of a file").await;
        let beyond = |frames: &mut Vec<Bytes>| {
            *frames = crate::bulk::transfer_frames("file", 5, b"some bytes")
        };
        check("beyond", "file", beyond, "resumes at an offset that was not offered").await;

        for name in
            ["../escape", "/etc/passwd", ".hidden", "", "a/b", "a\0b", "..", &"x".repeat(300)]
        {
            check("name", name, |_| {}, "a file name is invalid").await;
        }
        check("junk", "file", |frames| frames[0] = "junk".into(), "can't be decoded").await;
        assert!(!dir.path().join("escape").exists());
    });
}

fn flip(frame: &mut Bytes) {
    let mut bytes = frame.to_vec();
    *bytes.last_mut().unwrap() ^= 4;
    *frame = bytes.into();
}
