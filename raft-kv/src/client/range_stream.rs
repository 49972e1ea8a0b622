//! A range of any size, read in parts from the member in this process or over QUIC.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::Request;
use raft_kv_store::count_cache::range_after;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{Header, KeyRange, KeyValue, RangeRequest, RangeResponse};

use crate::service::handlers::ranges::{LocalRange, RangeChunk, RangeCursor, check_streamed};
use raft_kv_remote::connection::RemoteConnection;
use raft_kv_remote::outgoing::content_of;

enum RangeSource {
    Local(LocalRange),
    Remote(Arc<RemoteConnection>, Duration),
}

/// A range read in parts, all at one revision, in key order.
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
        // Find out the revision and whether it can be read.
        let first = RangeRequest {
            range: KeyRange::key(request.range.key.clone()),
            keys_only: true,
            ..request.clone()
        };
        let (header, _) = range(&remote, first, timeout).await?;
        let mut cursor = RangeCursor::new(request, header);
        // Another member may serve the next part and may not have the revision yet.
        cursor.rest.serializable = false;
        Ok(Self { source: RangeSource::Remote(remote, timeout), cursor })
    }

    /// The next part: at most about 1 MiB, or a single key. `None` after the last part. Cancel
    /// safe.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if the stream's revision was compacted in the meantime: start
    /// again. [`Rejection::Auth`] if the caller may no longer read the range. Otherwise see
    /// [`Error`].
    pub async fn next(&mut self) -> Result<Option<RangeChunk>, Error> {
        if self.cursor.ended {
            return Ok(None);
        }
        if self.cursor.rest.count_only {
            let count = self.count(self.cursor.rest.clone()).await?;
            return Ok(Some(self.cursor.part(Vec::new(), false, Some(count))));
        }
        let (kvs, more) = self.read(self.cursor.next_keys()).await?;
        if more && !self.cursor.is_cut_off(&kvs, more) {
            return Ok(Some(self.cursor.part(kvs, true, None)));
        }
        let sent = self.cursor.sent() + kvs.len() as i64;
        let behind = match kvs.last() {
            Some(last) if more => {
                let range = range_after(&self.cursor.rest.range, &last.key);
                self.count(RangeRequest { range, ..self.cursor.rest.clone() }).await?
            }
            _ => 0,
        };
        Ok(Some(self.cursor.part(kvs, more, Some(sent + behind))))
    }

    /// All parts as one response.
    pub(super) async fn read_to_end(mut self) -> Result<(Header, RangeResponse), Error> {
        let mut kvs = Vec::new();
        loop {
            let RangeChunk { header, response, last } =
                self.next().await?.expect("a range ends with its last part");
            kvs.extend(response.kvs);
            if last {
                return Ok((header, RangeResponse { kvs, ..response }));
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
                answered => return answered.map(|(_, found)| (found.kvs, found.more)),
            }
        }
    }

    /// The number of keys in a range at the stream's revision.
    async fn count(&self, request: RangeRequest) -> Result<i64, Error> {
        let request = RangeRequest { count_only: true, ..request };
        match &self.source {
            RangeSource::Local(local) => local.count(request).await,
            RangeSource::Remote(remote, timeout) => {
                Ok(range(remote, request, *timeout).await?.1.count)
            }
        }
    }
}

async fn range(
    remote: &RemoteConnection,
    request: RangeRequest,
    timeout: Duration,
) -> Result<(Header, RangeResponse), Error> {
    content_of(remote.call(Request::Range(request), timeout).await)
}
