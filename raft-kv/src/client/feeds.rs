//! The client's methods for change feeds, and the reader of a feed.

use raft_kv_formats::messages::call;
use raft_kv_store::Command;
use raft_kv_store::read::unknown_feed;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    Feed, FeedChange, FeedList, FeedState, Header, Revision, RevisionEvents, WatchBatch, WatchRequest,
};

use super::client::Client;
use super::watch::Watch;

impl Client {
    /// Creates a feed, and returns it with its ID and position. Requires an administrator.
    ///
    /// The keys stay readable at the position. So a consumer can copy them first, and then read the feed.
    ///
    /// # Errors
    /// [`Rejection::NameTaken`]. [`Rejection::Compacted`] or [`Rejection::FutureRevision`] for the position.
    /// [`Rejection::Invalid`] for another field, or if there are [`MAX_FEEDS`](crate::limits::MAX_FEEDS)
    /// already; see [`Error`].
    pub async fn create_feed(&self, feed: Feed) -> Result<(Header, Feed), Error> {
        let create = Command::Feed(FeedChange::Create(Feed { id: rand::random(), ..feed }));
        self.command_for(create).await
    }

    /// Removes a feed. The next compaction removes the history that it has kept. Requires an administrator.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`]; see [`Error`].
    pub async fn remove_feed(&self, name: &str) -> Result<Header, Error> {
        self.command(Command::Feed(FeedChange::Remove { name: name.into() })).await
    }

    /// The feeds that this client may read. The read is linearizable.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn feeds(&self) -> Result<(Header, FeedList), Error> {
        self.send(call::Feeds).await
    }

    /// The feed with this name, if it can be read.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`] also if the feed belongs to another user. [`Rejection::Compacted`] if it has
    /// expired; see [`Error`].
    pub async fn feed(&self, name: &str) -> Result<Feed, Error> {
        let (header, FeedList { feeds, compacted }) = self.feeds().await?;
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
    /// [`Rejection::ObjectNotFound`] if the feed was removed or replaced. [`Rejection::Auth`] unless the client
    /// is the user of the feed or an administrator; see [`Error`].
    pub async fn acknowledge(&self, feed: &Feed, position: Revision) -> Result<Header, Error> {
        let change = FeedChange::Acknowledge { name: feed.name.clone(), id: feed.id, position };
        self.command(Command::Feed(change)).await
    }

    /// Reads the changes after the position of a feed, in order. Whatever was not
    /// [acknowledged](Self::acknowledge) is delivered again by the next reader. Several readers of one feed
    /// each get all changes.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// let mut reader = client.read_feed("search-index").await?;
    /// loop {
    ///     let batch = reader.next().await?;
    ///     for event in batch.changes.iter().flat_map(|change| &change.events) {
    ///         println!("{:?} has changed", event.kv.key);
    ///     }
    ///     client.acknowledge(reader.feed(), batch.position).await?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`feed`](Self::feed). [`Rejection::Auth`] without permission to read its prefix.
    pub async fn read_feed(&self, name: &str) -> Result<FeedReader, Error> {
        let feed = self.feed(name).await?;
        let start_revision = feed.position + 1;
        let request = WatchRequest {
            start_revision,
            progress_notify: true,
            ..WatchRequest::prefix(feed.prefix.clone())
        };
        Ok(FeedReader { watch: self.watch(request).await?, position: feed.position, feed, compacted: 0 })
    }
}

/// The next changes of a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FeedBatch {
    /// The changes in order. Empty if only other keys have changed. A very large revision continues in the
    /// next batch.
    pub changes: Vec<RevisionEvents>,
    /// The position to acknowledge once this batch and all before it are processed.
    pub position: Revision,
}

/// Reads a feed; see [`Client::read_feed`]. Like a [`Watch`], it moves to another member if its own fails.
pub struct FeedReader {
    feed: Feed,
    watch: Watch,
    /// All changes up to this revision were returned.
    position: Revision,
    /// The compacted revision, once the watch has ended.
    compacted: Revision,
}

impl FeedReader {
    /// The feed, as it was when the reader began.
    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Waits for the next batch. Cancel safe.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if the feed has expired. Otherwise those of [`Watch::next`].
    pub async fn next(&mut self) -> Result<FeedBatch, Error> {
        loop {
            let (changes, position) = match self.watch.next().await? {
                Some(WatchBatch::Changes(changes)) => {
                    let last = changes.last().map_or(0, |change| change.revision);
                    (changes, last)
                }
                Some(WatchBatch::Part(part)) => {
                    let complete = part.revision - 1;
                    (vec![part], complete)
                }
                Some(WatchBatch::Progress(revision)) => (Vec::new(), revision),
                Some(WatchBatch::Compacted(compacted)) => {
                    self.compacted = compacted;
                    continue;
                }
                None => {
                    let (requested, compacted) = (self.position + 1, self.compacted);
                    return Err(Rejection::Compacted { requested, compacted }.into());
                }
            };
            if position > self.position || !changes.is_empty() {
                self.position = self.position.max(position);
                return Ok(FeedBatch { changes, position: self.position });
            }
        }
    }
}
