//! A watch as a stream of single events.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{Event, WatchBatch};

use super::watch::Watch;

/// A [`Stream`] of a watch's events, in order and without gaps.
///
/// The stream ends only after an error. If the reader was so slow that events were compacted, that
/// error is [`Rejection::Compacted`]. In that case, read the keys again, and start a new watch at
/// the revision after that read.
pub struct Events(BoxStream<'static, Result<Event, Error>>);

impl Watch {
    /// Converts this watch into a stream of individual events.
    pub fn into_events(self) -> Events {
        Events(stream::try_unfold((self, VecDeque::new()), next_event).boxed())
    }
}

/// A watch, together with the events that have been received from it but not returned yet.
type Source = (Watch, VecDeque<Event>);

async fn next_event((mut watch, mut events): Source) -> Result<Option<(Event, Source)>, Error> {
    loop {
        if let Some(event) = events.pop_front() {
            return Ok(Some((event, (watch, events))));
        }

        match watch.next().await? {
            Some(WatchBatch::Changes(changes)) => {
                events.extend(changes.into_iter().flat_map(|change| change.events))
            }
            Some(WatchBatch::Part(change)) => events.extend(change.events),
            Some(WatchBatch::Progress(_)) => {}
            // `compacted` is still readable, so the revision before it is the newest lost revision.
            Some(WatchBatch::Compacted(compacted)) => {
                return Err(Rejection::Compacted { requested: compacted - 1, compacted }.into());
            }
            None => return Ok(None),
        }
    }
}

impl Events {
    /// Waits for the next event, like `StreamExt::next`. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        self.0.next().await
    }
}

impl Stream for Events {
    type Item = Result<Event, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}
