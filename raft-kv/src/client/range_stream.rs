//! A range of any size, read in parts from the member in this process or over QUIC.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::Request;
use raft_kv_store::count_cache::range_after;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyRange, KeyValue, RangeRequest, RangeResponse};

use super::reply::Reply;
use crate::requests::handlers::ranges::{LocalRange, RangeChunk, RangeCursor, check_streamed};
use raft_kv_remote::connection::RemoteConnection;
use raft_kv_remote::outgoing::content_of;

enum RangeSource {
    Local(LocalRange),
    Remote(Arc<RemoteConnection>, Duration),
}

/// A range that is read in chunks. All chunks show the same revision, and arrive in key order.
pub struct RangeStream {
    source: RangeSource,
    cursor: RangeCursor,
}

impl RangeStream {
    pub(crate) fn local((source, cursor): (LocalRange, RangeCursor)) -> Self {
        Self { source: RangeSource::Local(source), cursor }
    }

    pub(crate) async fn remote(
        remote: Arc<RemoteConnection>,
        request: RangeRequest,
        timeout: Duration,
    ) -> Result<Self, Error> {
        check_streamed(&request)?;

        // Read a single key first, to learn the revision and to check that it is readable.
        let first = RangeRequest {
            range: KeyRange::key(request.range.key.clone()),
            keys_only: true,
            ..request.clone()
        };
        let header = range(&remote, first, timeout).await?.header;

        let mut cursor = RangeCursor::new(request, header);
        // Another member may serve the next part and may not have the revision yet.
        cursor.rest.serializable = false;
        Ok(Self { source: RangeSource::Remote(remote, timeout), cursor })
    }

    /// Returns the next chunk, or `None` after the last chunk. A chunk contains either about 1 MiB
    /// at most, or a single key. Cancel safe.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`] if the stream's revision has been compacted in the
    /// meantime, in which case you must start again. Returns [`Rejection::Auth`] if the caller may
    /// no longer read the range. The [common errors](crate::Client#errors) for reads also apply.
    pub async fn next(&mut self) -> Result<Option<RangeChunk>, Error> {
        if self.cursor.ended {
            return Ok(None);
        }

        if self.cursor.rest.count_only {
            let count = self.count(self.cursor.rest.clone()).await?;
            let response = RangeResponse { kvs: Vec::new(), more: false, count };
            return Ok(Some(self.cursor.finish(response)));
        }

        let (kvs, more) = self.read(self.cursor.next_keys()).await?;
        if more && !self.cursor.is_cut_off(&kvs, more) {
            return Ok(Some(self.cursor.advance(kvs)));
        }

        // The last chunk reports the number of keys in the whole range, including those beyond the
        // limit.
        let sent = self.cursor.sent() + kvs.len() as i64;
        let beyond_limit = match kvs.last() {
            Some(last) if more => {
                let range = range_after(&self.cursor.rest.range, &last.key);
                self.count(RangeRequest { range, ..self.cursor.rest.clone() }).await?
            }
            _ => 0,
        };
        Ok(Some(self.cursor.finish(RangeResponse { kvs, more, count: sent + beyond_limit })))
    }

    /// Reads all chunks, and combines them into one response.
    pub(super) async fn read_to_end(mut self) -> Result<Reply<RangeResponse>, Error> {
        let mut kvs = Vec::new();
        loop {
            let RangeChunk { header, response, last } =
                self.next().await?.expect("a range ends with its last part");
            kvs.extend(response.kvs);
            if last {
                return Ok(Reply { header, body: RangeResponse { kvs, ..response } });
            }
        }
    }

    async fn read(&self, keys: usize) -> Result<(Vec<KeyValue>, bool), Error> {
        let (remote, timeout) = match &self.source {
            RangeSource::Local(local) => return local.read(&self.cursor.rest, keys).await,
            RangeSource::Remote(remote, timeout) => (remote, *timeout),
        };

        let mut limit = keys as i64;
        loop {
            let page = RangeRequest { limit, ..self.cursor.rest.clone() };
            match range(remote, page, timeout).await {
                // The values are much larger than those of the previous part.
                Err(Error::Rejected(Rejection::ResponseTooLarge { .. })) if limit > 1 => {
                    limit = (limit / 8).max(1);
                }
                answered => {
                    return answered.map(|reply| (reply.body.kvs, reply.body.more));
                }
            }
        }
    }

    /// The number of keys in a range at the stream's revision.
    async fn count(&self, request: RangeRequest) -> Result<i64, Error> {
        let request = RangeRequest { count_only: true, ..request };
        match &self.source {
            RangeSource::Local(local) => local.count(request).await,
            RangeSource::Remote(remote, timeout) => {
                Ok(range(remote, request, *timeout).await?.body.count)
            }
        }
    }
}

async fn range(
    remote: &RemoteConnection,
    request: RangeRequest,
    timeout: Duration,
) -> Result<Reply<RangeResponse>, Error> {
    content_of(remote.call(Request::Range(request), timeout).await).map(Reply::from)
}
