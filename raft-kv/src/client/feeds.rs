//! The client's methods for change feeds, and the reader of a feed.

use std::collections::{BTreeMap, VecDeque};

use futures_util::FutureExt;
use raft_kv_formats::messages::{AuthoredBatch, WatchAuthors, call};
use raft_kv_store::Command;
use raft_kv_store::read::unknown_feed;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    Attribution, Event, Feed, FeedChange, FeedList, FeedState, Header, Revision, RevisionEvents, WatchBatch,
    WatchRequest,
};

use super::client::Client;
use super::watch::Watch;
use crate::limits::{MAX_FEED_BATCH_BYTES, MAX_FEED_BATCH_EVENTS};

impl Client {
    /// Creates a feed, and returns it with its ID and position. Requires an administrator.
    ///
    /// The keys stay readable at the position. So a consumer can copy them first, and then read the feed.
    ///
    /// # Errors
    /// [`Rejection::NameTaken`]. [`Rejection::Compacted`] or [`Rejection::FutureRevision`] for the position.
    /// [`Rejection::Invalid`] for another field, or if there are [`MAX_FEEDS`](crate::limits::MAX_FEEDS) already; and
    /// those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn create_feed(&self, feed: Feed) -> Result<(Header, Feed), Error> {
        let create = Command::Feed(FeedChange::Create(Feed { id: rand::random(), ..feed }));
        self.command_for(create).await
    }

    /// Removes a feed. The next compaction removes the history that it has kept. Requires an administrator.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`]; and those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn remove_feed(&self, name: &str) -> Result<Header, Error> {
        self.command(Command::Feed(FeedChange::Remove { name: name.into() })).await
    }

    /// The feeds that this client may read. The read is linearizable.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn feeds(&self) -> Result<(Header, FeedList), Error> {
        self.send(call::Feeds).await
    }

    /// The feed with this name, if it can be read.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`] also if the feed belongs to another user. [`Rejection::Compacted`] if it has
    /// expired; and those of any [read](Self#errors). Cancel safe.
    pub async fn feed(&self, name: &str) -> Result<Feed, Error> {
        let (header, FeedList { feeds, compacted, .. }) = self.feeds().await?;
        let feed = feeds.into_iter().find(|feed| feed.name == name).ok_or_else(|| unknown_feed(name))?;
        if feed.state(header.revision, compacted) == FeedState::Expired {
            return Err(Rejection::Compacted { requested: feed.position + 1, compacted }.into());
        }
        Ok(feed)
    }

    /// Records that all changes of the feed up to `position` are processed. They are never delivered again.
    /// The request can be repeated, and a position never moves back.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`] if the feed was removed or replaced. [`Rejection::Compacted`] if it has expired.
    /// [`Rejection::Auth`] unless the client is the user of the feed or an administrator; and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn acknowledge(&self, feed: &Feed, position: Revision) -> Result<Header, Error> {
        let change = FeedChange::Acknowledge { name: feed.name.clone(), id: feed.id, position };
        self.command(Command::Feed(change)).await
    }

    /// Reads the changes after the position of a feed, in order. Whatever was not
    /// [acknowledged](Self::acknowledge) is delivered again by the next reader. Several readers of one feed
    /// each get all changes, except those that another has acknowledged and a compaction has removed.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// let mut reader = client.read_feed("search-index").await?;
    /// loop {
    ///     let batch = reader.next().await?;
    ///     for (event, by) in batch.events() {
    ///         println!("{:?} was changed by {:?}", event.kv.key, by.map(|by| &by.author.name));
    ///     }
    ///     client.acknowledge(reader.feed(), batch.position).await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`feed`](Self::feed). [`Rejection::Auth`] without permission to read its prefix. Cancel safe.
    pub async fn read_feed(&self, name: &str) -> Result<FeedReader, Error> {
        let feed = self.feed(name).await?;
        let start_revision = feed.position + 1;
        let request = WatchRequest {
            start_revision,
            progress_notify: true,
            ..WatchRequest::prefix(feed.prefix.clone())
        };
        let watch = self.open_watch(request, WatchAuthors::Required).await?;
        let waiting = WaitingChanges::after(feed.position);
        Ok(FeedReader { client: self.clone(), feed, watch, waiting, compacted: 0, error: None })
    }
}

/// The next changes of a feed: all that were waiting, up to [`MAX_FEED_BATCH_EVENTS`] and
/// [`MAX_FEED_BATCH_BYTES`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FeedBatch {
    /// The changes in order. Empty if only other keys have changed. The last revision continues in the next
    /// batch if it is after the position.
    pub changes: Vec<RevisionEvents>,
    /// The author, time and reason of each revision, as the history shows them.
    pub authors: BTreeMap<Revision, Attribution>,
    /// The position to acknowledge once this batch and all before it are processed.
    pub position: Revision,
}

impl FeedBatch {
    /// The events in order, each with its author. Their revision is the `mod_revision` of their key.
    pub fn events(&self) -> impl Iterator<Item = (&Event, Option<&Attribution>)> {
        let events = self.changes.iter().flat_map(|change| &change.events);
        events.map(|event| (event, self.authors.get(&event.kv.mod_revision)))
    }
}

/// Reads a feed; see [`Client::read_feed`]. Like a [`Watch`], it moves to another member if its own fails.
pub struct FeedReader {
    client: Client,
    feed: Feed,
    watch: Watch,
    waiting: WaitingChanges,
    /// The compacted revision, once the watch has ended.
    compacted: Revision,
    /// The error of the watch, which is returned after the waiting changes.
    error: Option<Error>,
}

impl FeedReader {
    /// The feed, as it was when the reader began.
    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Waits for the next batch. The longer a consumer takes between two calls, the larger are its batches.
    /// Cancel safe.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if the feed has expired. Otherwise those of [`Watch::next`].
    pub async fn next(&mut self) -> Result<FeedBatch, Error> {
        while self.waiting.is_empty() {
            if let Some(error) = self.error.take() {
                return Err(error);
            }
            self.receive().await;
        }
        self.fill().now_or_never();
        Ok(self.waiting.take_batch())
    }

    /// Waits until the next batch is full, or the reader has failed. Cancel safe: use it with a timeout to get
    /// fewer, larger batches.
    pub async fn fill(&mut self) {
        while !self.waiting.is_full() && self.error.is_none() {
            self.receive().await;
        }
    }

    async fn receive(&mut self) {
        match self.watch.next_with_authors().await {
            Ok(Some(AuthoredBatch { batch: WatchBatch::Compacted(compacted), .. })) => {
                self.compacted = compacted
            }
            Ok(Some(next)) => self.waiting.add(next),
            Ok(None) => self.error = self.continue_at_position().await.err(),
            Err(error) => self.error = Some(error),
        }
    }

    /// After the watch has ended: the compaction may have moved the feed past the changes of other keys.
    async fn continue_at_position(&mut self) -> Result<(), Error> {
        let requested = self.waiting.complete + 1;
        let compacted = self.compacted;
        match self.client.read_feed(&self.feed.name).await {
            Ok(new) if new.feed.id == self.feed.id && new.feed.position >= requested => {
                self.watch = new.watch;
                self.waiting.complete = new.feed.position;
                Ok(())
            }
            Ok(_) | Err(Error::Rejected(_)) => Err(Rejection::Compacted { requested, compacted }.into()),
            Err(error) => Err(error),
        }
    }
}

/// The changes that were received, but not returned yet.
#[derive(Default)]
struct WaitingChanges {
    events: VecDeque<Event>,
    /// The size of their keys and values.
    bytes: usize,
    authors: BTreeMap<Revision, Attribution>,
    /// All changes up to this revision were received.
    complete: Revision,
    /// The position of the last batch.
    position: Revision,
}

fn bytes_of(event: &Event) -> usize {
    event.kv.key.len() + event.kv.value.len()
}

impl WaitingChanges {
    fn after(position: Revision) -> Self {
        Self { complete: position, position, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.events.is_empty() && self.complete == self.position
    }

    fn is_full(&self) -> bool {
        self.events.len() >= MAX_FEED_BATCH_EVENTS || self.bytes >= MAX_FEED_BATCH_BYTES
    }

    fn add(&mut self, AuthoredBatch { batch, authors }: AuthoredBatch) {
        let (complete, changes) = match batch {
            WatchBatch::Changes(changes) => (changes.last().map_or(0, |change| change.revision), changes),
            WatchBatch::Part(part) => (part.revision - 1, vec![part]),
            WatchBatch::Progress(revision) => (revision, Vec::new()),
            WatchBatch::Compacted(_) => return,
        };
        self.complete = self.complete.max(complete);
        self.authors.extend(authors);
        for event in changes.into_iter().flat_map(|change| change.events) {
            self.bytes += bytes_of(&event);
            self.events.push_back(event);
        }
    }

    fn take_batch(&mut self) -> FeedBatch {
        let mut changes = Vec::<RevisionEvents>::new();
        let mut authors = BTreeMap::new();
        let mut bytes = 0;
        for count in 0..MAX_FEED_BATCH_EVENTS {
            let fits = |event: &Event| count == 0 || bytes + bytes_of(event) <= MAX_FEED_BATCH_BYTES;
            if !self.events.front().is_some_and(fits) {
                break;
            }
            let event = self.events.pop_front().expect("it was just seen");
            bytes += bytes_of(&event);
            let revision = event.kv.mod_revision;
            match changes.last_mut().filter(|change| change.revision == revision) {
                Some(change) => change.events.push(event),
                None => {
                    authors.extend(self.authors.get(&revision).map(|by| (revision, by.clone())));
                    changes.push(RevisionEvents { revision, events: vec![event] });
                }
            }
        }
        self.bytes -= bytes;
        self.position = self.events.front().map_or(self.complete, |next| next.kv.mod_revision - 1);
        self.authors = self.authors.split_off(&(self.position + 1));
        FeedBatch { changes, authors, position: self.position }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use raft_kv_types::{Author, EventKind, KeyValue};

    use super::*;
    use crate::tests::support::{cluster, shut_down};

    #[tokio::test]
    async fn a_reader_continues_after_a_compaction_has_skipped_other_keys() {
        let dir = tempfile::tempdir().unwrap();
        let nodes = cluster(dir.path(), &["a"]).await;
        let client = nodes[0].client();
        let (_, feed) = client.create_feed(Feed::new("f").prefix("quiet/").max_lag(1)).await.unwrap();
        let mut reader = client.read_feed("f").await.unwrap();
        let mut revision = 0;
        for _ in 0..5 {
            revision = client.put("other", "v").await.unwrap();
        }
        client.compact(revision, false).await.unwrap();
        // As after a reconnection.
        let resumed = WatchRequest::prefix("quiet/").from_revision(feed.position + 1);
        reader.watch = client.open_watch(resumed, WatchAuthors::Required).await.unwrap();
        assert_eq!(reader.next().await.unwrap().position, revision);
        let revision = client.put("quiet/k", "v").await.unwrap();
        assert_eq!(reader.next().await.unwrap().changes[0].revision, revision);
        shut_down(nodes).await;
    }

    /// A revision with values of these sizes.
    fn change(revision: Revision, sizes: &[usize]) -> RevisionEvents {
        let event = |size: &usize| Event {
            kind: EventKind::Put,
            kv: KeyValue { value: vec![0; *size].into(), mod_revision: revision, ..KeyValue::default() },
            prev: None,
        };
        RevisionEvents { revision, events: sizes.iter().map(event).collect() }
    }

    /// Compares the number of events and the position of each batch, and checks that all events have authors.
    fn check(received: Vec<WatchBatch>, expect: &[(usize, Revision)]) {
        let by = Attribution { author: Author::default(), time: SystemTime::UNIX_EPOCH };
        let mut waiting = WaitingChanges::after(1);
        for batch in received {
            waiting.add(AuthoredBatch {
                batch,
                authors: (5..=7).map(|revision| (revision, by.clone())).collect(),
            });
        }
        let mut taken = Vec::new();
        while !waiting.is_empty() {
            let batch = waiting.take_batch();
            assert!(batch.events().all(|(_, by)| by.is_some()));
            taken.push((batch.events().count(), batch.position));
        }
        assert_eq!((taken.as_slice(), waiting.bytes), (expect, 0));
    }

    #[test]
    fn a_revision_is_acknowledged_only_with_its_last_event() {
        use WatchBatch::{Part, Progress};
        let whole = |revision, sizes: &[usize]| WatchBatch::Changes(vec![change(revision, sizes)]);
        check(vec![Progress(1)], &[]);
        check(vec![Progress(9)], &[(0, 9)]);
        check(vec![whole(5, &[1]), whole(7, &[1]), Progress(9)], &[(2, 9)]);
        check(vec![whole(5, &[2 * MAX_FEED_BATCH_BYTES]), whole(7, &[1])], &[(1, 6), (1, 7)]);
        check(vec![whole(5, &[MAX_FEED_BATCH_BYTES, 1])], &[(1, 4), (1, 5)]);
        check(vec![whole(5, &[0; MAX_FEED_BATCH_EVENTS + 1])], &[(MAX_FEED_BATCH_EVENTS, 4), (1, 5)]);
        check(vec![whole(5, &[1]), Part(change(7, &[1]))], &[(2, 6)]);
        check(vec![Part(change(7, &[1])), whole(7, &[1])], &[(2, 7)]);
    }
}
