//! `watch`: prints each event on its own line as soon as it arrives. No event is skipped or printed
//! twice: after a broken connection the watch resumes after the last printed revision, on any
//! member.

use std::time::{Duration, Instant};

use raft_kv::{
    Client, Error, KeyRange, NotDone, RangeRequest, Rejection, Revision, Watch, WatchBatch, WatchRequest,
};

use crate::args::WatchCommand;
use crate::commands::kv::key_range;
use crate::connect::connect_for_long;
use crate::failure::{Failure, Kind};
use crate::output::json::Summary;
use crate::output::{Output, event_json, event_text};

/// How long an interrupted watch looks for a member that can continue it.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub async fn run(args: &WatchCommand, output: &mut Output) -> Result<(), Failure> {
    let range = key_range(&args.range, args.encoding)?;
    let client = connect_for_long(&args.connect).await?;
    let start_revision = match args.from_revision {
        0 => current_revision(&client, &range).await? + 1,
        given => given,
    };
    let mut request =
        WatchRequest { range, start_revision, prev_kv: args.prev_kv, ..WatchRequest::default() };
    let mut left = args.events.unwrap_or(u64::MAX);
    let mut watch = client.watch(request.clone()).await?;
    let mut position = Position { next: start_revision, ..Position::default() };
    while let Err(failure) = print_events(&mut watch, &mut position, &mut left, output).await {
        request.start_revision = position.resume();
        watch = resume(&client, &request, failure).await?;
    }
    Ok(())
}

/// How far the events have been printed. A large revision arrives in parts, and a resumed watch gets it
/// again from its first event.
#[derive(Default)]
struct Position {
    /// The first revision that has not been printed completely.
    next: Revision,
    /// Number of its events that have been printed.
    printed: usize,
    /// Number of those that the current watch has yet to repeat.
    repeated: usize,
}

impl Position {
    /// Returns the revision from which a new watch continues.
    fn resume(&mut self) -> Revision {
        self.repeated = self.printed;
        self.next
    }

    /// Notes `count` events of a revision. Returns how many of the first ones were printed before.
    fn advance(&mut self, revision: Revision, count: usize, is_part: bool) -> usize {
        let known = self.repeated.min(count);
        if is_part {
            *self = Self {
                next: revision,
                printed: self.printed + count - known,
                repeated: self.repeated - known,
            };
        } else {
            self.complete(revision);
        }
        known
    }

    /// Notes that all events up to this revision have arrived.
    fn complete(&mut self, revision: Revision) {
        if revision >= self.next {
            *self = Self { next: revision + 1, ..Self::default() };
        }
    }
}

/// The current revision of the store. A watch for new changes starts at a known revision, so that
/// it can resume on another member. Without a leader, this is the revision of one member.
async fn current_revision(client: &Client, range: &KeyRange) -> Result<Revision, Failure> {
    let request =
        RangeRequest { range: range.clone(), limit: 1, count_only: true, ..RangeRequest::default() };
    match client.range(request.clone()).await {
        Err(Error::NotDone(NotDone::NoLeader)) => {
            let (header, _) = client.range(RangeRequest { serializable: true, ..request }).await?;
            tracing::warn!(
                "the cluster has no leader; watching changes after revision {}, the last one of this member",
                header.revision
            );
            Ok(header.revision)
        }
        read => Ok(read?.0.revision),
    }
}

/// Prints events until `left` reaches zero.
async fn print_events(
    watch: &mut Watch,
    position: &mut Position,
    left: &mut u64,
    output: &mut Output,
) -> Result<(), Failure> {
    loop {
        let (changes, is_part) = match watch.next().await? {
            Some(WatchBatch::Changes(changes)) => (changes, false),
            Some(WatchBatch::Part(change)) => (vec![change], true),
            Some(WatchBatch::Progress(revision)) => {
                position.complete(revision);
                continue;
            }
            Some(WatchBatch::Compacted(revision)) => {
                output.print(|| Summary::WatchCompacted { r#type: "compacted", revision }, String::new)?;
                return Err(Rejection::Compacted { requested: position.next, compacted: revision }.into());
            }
            None => return Err(Failure::new(Kind::NotDone, "the member closed the watch")),
        };
        for change in changes {
            let revision = change.revision;
            let known = position.advance(revision, change.events.len(), is_part);
            for event in &change.events[known..] {
                output.print(|| event_json(revision, event), || event_text(revision, event))?;
                *left -= 1;
                if *left == 0 {
                    return Ok(());
                }
            }
        }
    }
}

/// Opens the watch again. If that fails, returns `failure` extended by the revision to resume from.
async fn resume(client: &Client, request: &WatchRequest, mut failure: Failure) -> Result<Watch, Failure> {
    let deadline = Instant::now() + RECONNECT_TIMEOUT;
    tracing::warn!("the watch was interrupted, resuming at revision {}: {failure}", request.start_revision);
    while matches!(failure.kind, Kind::NotDone | Kind::Unknown | Kind::Stopped) && Instant::now() < deadline {
        tokio::time::sleep(RETRY_PAUSE).await;
        match client.watch(request.clone()).await {
            Ok(watch) => return Ok(watch),
            Err(error) => failure = error.into(),
        }
    }
    failure.message.push_str(&format!("; resume with --from-revision {}", request.start_revision));
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_that_was_interrupted_is_printed_once() {
        let mut position = Position { next: 3, ..Position::default() };
        assert_eq!(position.advance(5, 10, true), 0);
        assert_eq!(position.resume(), 5);
        // Another member may cut the revision into other parts.
        assert_eq!((position.advance(5, 6, true), position.advance(5, 6, true)), (6, 4));
        assert_eq!(position.resume(), 5);
        assert_eq!((position.advance(5, 20, false), position.advance(6, 20, false)), (12, 0));
        assert_eq!(position.resume(), 7);
        // A revision ends with a progress notification if its last part has no event for this watch.
        position.advance(7, 10, true);
        position.complete(7);
        assert_eq!((position.resume(), position.advance(8, 20, false)), (8, 0));
    }
}
