//! A watch, on the member in this process or over QUIC.
//!
//! If a remote watch loses its connection, its member shuts down or lags, or its certificate is
//! replaced, it resumes on another connection. It continues after the last event that it delivered,
//! without duplicates or gaps, and reports it if the history in between has been compacted.
//!
//! A remote watch always asks for progress notifications, so that its position keeps ahead of
//! compaction even while its keys do not change.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::{AuthoredBatch, Request, Response};
use raft_kv_net::MemberConnection;
use raft_kv_types::error::{Error, NotDone, Unknown};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Revision, RevisionEvents, WatchBatch, WatchRequest};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::requests::handlers::watch::LocalWatch;
use raft_kv_remote::connection::{OpenStream, RemoteConnection};
use raft_kv_remote::outgoing::{decode_response, unexpected};

/// How long a disconnected watch keeps looking for a member that will serve it.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A member that has kept a watch open for this long has served it, even if there was no event.
const SERVED: Duration = Duration::from_secs(1);
/// The pause after a member has accepted the watch and closed it immediately.
const REOPEN_DELAY: Duration = Duration::from_millis(50);

enum WatchSource {
    Local(Box<LocalWatch>),
    Remote(Box<RemoteWatch>),
}

/// A watch on a range of keys, as returned by [`Client::watch`](crate::Client::watch). Dropping it
/// cancels the watch.
pub struct Watch {
    source: WatchSource,
    ended: bool,
}

impl Watch {
    pub(crate) fn local(watch: LocalWatch) -> Self {
        Self { source: WatchSource::Local(Box::new(watch)), ended: false }
    }

    /// Opens a watch at any member, within `timeout`.
    pub(crate) async fn remote(
        remote: Arc<RemoteConnection>,
        request: WatchRequest,
        with_authors: bool,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let certificates = remote.certificates();
        let mut remote_watch = RemoteWatch {
            remote,
            request,
            with_authors,
            stream: None,
            certificates,
            outage: Outage::default(),
            partial_revision: 0,
            delivered_events: 0,
            duplicates: 0,
        };

        remote_watch.begin(Instant::now() + timeout).await?;
        Ok(Self { source: WatchSource::Remote(Box::new(remote_watch)), ended: false })
    }

    /// Returns the next batch. Batches contain complete revisions in order, without gaps or
    /// duplicates, except that a very large revision arrives in [parts](WatchBatch::Part). Returns
    /// `None` after [`WatchBatch::Compacted`]. Cancel safe.
    ///
    /// # Errors
    /// A local watch fails if its member has stopped. A remote watch fails if a member rejects it,
    /// or if no member has served it for 30 seconds. In the second case, another call tries for a
    /// further 30 seconds.
    pub async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        Ok(self.next_with_authors().await?.map(|next| next.batch))
    }

    /// Like [`next`](Self::next), with the authors if the watch was opened with them.
    pub(crate) async fn next_with_authors(&mut self) -> Result<Option<AuthoredBatch>, Error> {
        if self.ended {
            return Ok(None);
        }

        let next = match &mut self.source {
            WatchSource::Local(watch) => watch.next().await?,
            WatchSource::Remote(watch) => watch.next().await?,
        };
        self.ended = matches!(next.batch, WatchBatch::Compacted(_));
        Ok(Some(next))
    }
}

/// A watch on a remote member.
struct RemoteWatch {
    remote: Arc<RemoteConnection>,
    /// Its start revision is the first one that has not been delivered completely.
    request: WatchRequest,
    with_authors: bool,
    /// `None` while there is no connection.
    stream: Option<OpenStream>,
    certificates: watch::Receiver<u64>,
    outage: Outage,
    /// The partly delivered revision.
    partial_revision: Revision,
    /// The number of its events that were delivered.
    delivered_events: usize,
    /// How many events of that revision this connection delivers again.
    duplicates: usize,
}

/// A period during which no member serves a watch.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    /// Connection attempts in this time.
    tries: u32,
    /// When the last attempt succeeded. The member may still close the watch at once.
    accepted: Option<Instant>,
}

impl Outage {
    /// Counts an attempt to connect, and returns its deadline.
    fn attempt(&mut self, now: Instant) -> Instant {
        if self.accepted.take().is_some_and(|accepted| now >= accepted + SERVED) {
            *self = Self::default();
        }
        self.tries += 1;
        *self.since.get_or_insert(now) + TIMEOUT
    }
}

impl RemoteWatch {
    async fn begin(&mut self, deadline: Instant) -> Result<(), Error> {
        self.certificates.mark_unchanged();
        let request = WatchRequest { progress_notify: true, ..self.request.clone() };
        let request = Request::Watch { request, with_authors: self.with_authors };
        let opened = self.remote.open(&request, deadline).await?;
        if !matches!(opened.first, Response::Done) {
            return Err(unexpected(&opened.first));
        }

        if self.request.start_revision == 0 {
            // Fix the start revision now, in case this connection breaks before the first event.
            self.request.start_revision = opened.header.revision + 1;
        }
        self.duplicates = if self.partial_revision == self.request.start_revision {
            self.delivered_events
        } else {
            0
        };
        self.stream = Some(opened);
        Ok(())
    }

    /// Opens the watch again. Cancel safe.
    async fn resume(&mut self) -> Result<(), Error> {
        let deadline = self.outage.attempt(Instant::now());
        if self.outage.tries > 2 {
            tokio::time::sleep(REOPEN_DELAY).await;
        }

        let mut begun = self.begin(deadline).await;
        // A failed handshake is retried too, so that an impostor at a member's address cannot end
        // the watch any sooner than an unreachable member would.
        while begun.as_ref().is_err_and(Error::may_succeed_elsewhere)
            && Instant::now() + REOPEN_DELAY < deadline
        {
            tokio::time::sleep(REOPEN_DELAY).await;
            begun = self.begin(deadline).await;
        }

        match begun {
            Ok(()) => self.outage.accepted = Some(Instant::now()),
            Err(_) => self.outage.since = None,
        }
        begun
    }

    /// Cancel safe.
    async fn next(&mut self) -> Result<AuthoredBatch, Error> {
        loop {
            let Some(opened) = &mut self.stream else {
                self.resume().await?;
                continue;
            };

            let frame = tokio::select! {
                // Reconnect, because the cluster waits until the old certificate is no longer in
                // use.
                _ = self.certificates.changed() => {
                    self.stream = None;
                    continue;
                }
                frame = opened.stream.next() => frame,
                () = opened.connection.silence() => Err(Error::Unknown(Unknown::ConnectionLost)),
            };
            let response = match frame {
                Ok(Some(frame)) => decode_response(frame),
                // The member reports an error when it ends a watch. Anything else is a broken
                // connection.
                Ok(None) | Err(_) => Err(Error::Unknown(Unknown::ConnectionLost)),
            };

            match response {
                Ok((_, Response::Watch(AuthoredBatch { batch, authors, gaps }))) => {
                    self.outage = Outage::default();
                    if let Some(batch) = self.accept(batch) {
                        return Ok(AuthoredBatch { batch, authors, gaps });
                    }
                }
                Ok((_, other)) => return Err(unexpected(&other)),
                Err(error) if error.may_succeed_elsewhere() => {
                    warn_if_lagging(&error, &opened.connection);
                    self.remote.discard(&opened.connection);
                    self.stream = None;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Moves the position past a received batch. Returns the part that the caller gets, if any.
    fn accept(&mut self, batch: WatchBatch) -> Option<WatchBatch> {
        let batch = remove_delivered(batch, self.partial_revision, &mut self.duplicates)?;
        let follows_part = self.partial_revision == self.request.start_revision;
        self.note(&batch);

        // The member always sends progress. After a part, the caller needs it to learn that the
        // revision is complete.
        let wants_progress = self.request.progress_notify || follows_part;
        let is_progress = matches!(batch, WatchBatch::Progress(_));
        (wants_progress || !is_progress).then_some(batch)
    }

    /// Updates the position after a delivered batch.
    fn note(&mut self, batch: &WatchBatch) {
        let last = match batch {
            WatchBatch::Changes(changes) => changes.last().map_or(0, |change| change.revision),
            WatchBatch::Progress(revision) => *revision,
            WatchBatch::Compacted(_) => 0,
            WatchBatch::Part(change) => {
                // A resumed watch gets the revision again from its first event.
                if self.partial_revision != change.revision {
                    self.partial_revision = change.revision;
                    self.delivered_events = 0;
                }
                self.delivered_events += change.events.len();
                self.request.start_revision = self.request.start_revision.max(change.revision);
                return;
            }
        };
        self.request.start_revision = self.request.start_revision.max(last + 1);
    }
}

fn warn_if_lagging(error: &Error, member: &MemberConnection) {
    static LAGGING: LogLimit = LogLimit::new();
    if let Error::NotDone(NotDone::Lagging { max_lag }) = error
        && let Some(omitted) = LAGGING.admit()
    {
        let endpoint = member.endpoint();
        tracing::warn!(
            endpoint,
            ?max_lag,
            omitted,
            "the member of a watch lags; trying the next endpoint"
        );
    }
}

/// Removes the events that were delivered before: the first `duplicates` events of `revision`.
fn remove_delivered(
    batch: WatchBatch,
    revision: Revision,
    duplicates: &mut usize,
) -> Option<WatchBatch> {
    let mut fresh = |change: &mut RevisionEvents| {
        let duplicate_count =
            if change.revision == revision { (*duplicates).min(change.events.len()) } else { 0 };
        change.events.drain(..duplicate_count);
        *duplicates -= duplicate_count;
        !change.events.is_empty()
    };

    match batch {
        WatchBatch::Part(mut change) => fresh(&mut change).then_some(WatchBatch::Part(change)),
        WatchBatch::Changes(mut changes) => {
            changes.retain_mut(&mut fresh);
            // After a part, the caller must learn that the revision is complete.
            Some(if changes.is_empty() {
                WatchBatch::Progress(revision)
            } else {
                WatchBatch::Changes(changes)
            })
        }
        // A member that does not have the revision yet must not make it look complete.
        WatchBatch::Progress(at) if at < revision => None,
        WatchBatch::Progress(_) | WatchBatch::Compacted(_) => Some(batch),
    }
}

#[cfg(test)]
impl Watch {
    /// The revision at which a watch over QUIC would resume.
    pub(crate) fn resumes_at(&self) -> Option<Revision> {
        match &self.source {
            WatchSource::Local(_) => None,
            WatchSource::Remote(watch) => Some(watch.request.start_revision),
        }
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("ended", &self.ended).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{Event, EventKind, KeyValue};

    use super::*;

    fn change(revision: Revision, keys: &str) -> RevisionEvents {
        let event = |key: char| Event {
            kind: EventKind::Put,
            kv: KeyValue { key: key.to_string().into(), ..KeyValue::default() },
            prev: None,
        };
        RevisionEvents { revision, events: keys.chars().map(event).collect() }
    }

    /// `duplicates` events of revision 5 were delivered: checks what remains of the batches on a
    /// new connection.
    fn check(mut duplicates: usize, batches: Vec<WatchBatch>, expect: &[WatchBatch]) {
        let left: Vec<_> = batches
            .into_iter()
            .filter_map(|batch| remove_delivered(batch, 5, &mut duplicates))
            .collect();
        assert_eq!(left, expect);
    }

    #[test]
    fn each_outage_of_a_watch_without_events_has_the_full_time() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        assert_eq!(outage.attempt(start), start + TIMEOUT);
        // A member that closes the watch at once does not end the outage.
        outage.accepted = Some(start);
        assert_eq!(outage.attempt(start + REOPEN_DELAY), start + TIMEOUT);
        outage.accepted = Some(start + REOPEN_DELAY);
        let later = start + 2 * TIMEOUT;
        assert_eq!(outage.attempt(later), later + TIMEOUT);
        assert_eq!(outage.tries, 1);
    }

    #[test]
    fn resumed_watch_delivers_no_event_twice() {
        use WatchBatch::{Changes, Part, Progress};

        check(0, vec![Part(change(5, "ab"))], &[Part(change(5, "ab"))]);
        check(
            3,
            vec![
                Part(change(5, "ab")),
                Part(change(5, "cd")),
                Changes(vec![change(5, "e"), change(6, "a")]),
            ],
            &[Part(change(5, "d")), Changes(vec![change(5, "e"), change(6, "a")])],
        );

        // All events were delivered, but not the end of the revision.
        check(2, vec![Changes(vec![change(5, "ab")])], &[Progress(5)]);
        check(
            2,
            vec![Changes(vec![change(5, "ab"), change(6, "a")])],
            &[Changes(vec![change(6, "a")])],
        );
        check(2, vec![Part(change(5, "ab")), Progress(5)], &[Progress(5)]);
        check(
            1,
            vec![Progress(4), Changes(vec![change(5, "ab")])],
            &[Changes(vec![change(5, "b")])],
        );
    }
}
