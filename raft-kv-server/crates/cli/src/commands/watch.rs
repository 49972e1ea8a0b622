//! `watch`: prints each event on its own line as soon as it arrives. No event is skipped or printed
//! twice: after a broken connection, the library resumes the watch on any member.

use raft_kv::{
    Client, Error, KeyRange, NotDone, RangeRequest, Rejection, Revision, Watch, WatchBatch,
    WatchRequest,
};

use crate::args::WatchCommand;
use crate::commands::kv::key_range;
use crate::connect::connect_for_long;
use crate::failure::{Failure, Kind};
use crate::output::json::Summary;
use crate::output::{Output, event_json, event_text};
use raft_kv::history::Moment;

pub async fn run(args: &WatchCommand, output: &mut Output) -> Result<(), Failure> {
    let range = key_range(&args.range, args.encoding)?;
    let client = connect_for_long(&args.connect).await?;
    let start_revision = match &args.rev {
        None | Some(Moment::Revision(0)) => current_revision(&client, &range).await? + 1,
        Some(Moment::Revision(first)) => *first,
        Some(moment) => super::moment::revision_of(&client, moment, range.clone()).await? + 1,
    };

    let request =
        WatchRequest { range, start_revision, prev_kv: args.prev_kv, ..WatchRequest::default() };
    let watch = client.watch(request).await?;
    print_events(watch, start_revision, args.events.unwrap_or(u64::MAX), output).await
}

/// Returns the store's current revision. A watch for new changes starts at a known revision, so
/// that it can resume on another member. Without a leader, one member's local revision is used.
async fn current_revision(client: &Client, range: &KeyRange) -> Result<Revision, Failure> {
    let request = RangeRequest {
        range: range.clone(),
        limit: 1,
        count_only: true,
        ..RangeRequest::default()
    };
    match client.range(request.clone()).await {
        Err(Error::NotDone(NotDone::NoLeader)) => {
            let header = client.range(RangeRequest { serializable: true, ..request }).await?.header;
            tracing::warn!(
                "the cluster has no leader; watching changes after revision {}, the latest \
                 revision on this member",
                header.revision
            );
            Ok(header.revision)
        }
        read => Ok(read?.header.revision),
    }
}

/// Prints `left` events. `next` is the first revision that has not been printed completely.
async fn print_events(
    mut watch: Watch,
    mut next: Revision,
    mut left: u64,
    output: &mut Output,
) -> Result<(), Failure> {
    loop {
        let (changes, is_part) =
            match watch.next().await.map_err(|error| interrupted(error, next))? {
                Some(WatchBatch::Changes(changes)) => (changes, false),
                Some(WatchBatch::Part(change)) => (vec![change], true),
                Some(WatchBatch::Progress(revision)) => {
                    next = next.max(revision + 1);
                    continue;
                }
                Some(WatchBatch::Compacted(revision)) => {
                    output.print(
                        || Summary::WatchCompacted { r#type: "compacted", revision },
                        String::new,
                    )?;
                    return Err(
                        Rejection::Compacted { requested: next, compacted: revision }.into()
                    );
                }
                None => return Err(Failure::new(Kind::NotDone, "the member closed the watch")),
            };

        for change in changes {
            let revision = change.revision;
            for event in &change.events {
                output.print(|| event_json(revision, event), || event_text(revision, event))?;
                left -= 1;
                if left == 0 {
                    return Ok(());
                }
            }
            next = if is_part { revision } else { revision + 1 };
        }
    }
}

/// Builds the error for a watch that no member can continue, including the revision to resume from.
fn interrupted(error: Error, next: Revision) -> Failure {
    let mut failure = Failure::from(error);
    failure.message.push_str(&format!("; resume with --rev {next}"));
    failure
}
