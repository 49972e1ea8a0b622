//! Serves range requests. Paginated requests reuse earlier key counts, and a range of any size can
//! be streamed in parts.
//!
//! No view of the state is held open while waiting for a slow client. Instead, each page or part
//! opens its own view, at the revision of the first.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_store::auth::AccessRequest;
use raft_kv_store::count_cache::{CachedCount, ScanNotes, range_after};
use raft_kv_store::read::RangeMeasure;
use raft_kv_store::{StateResult, StateView};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::ext::RangeRequestExt;
use raft_kv_types::{
    Caller, Header, KeyCollector, KeyRange, KeyValue, RangeRequest, RangeResponse, Revision,
};

use crate::internal_limits::{MAX_BRIEF_READ_KEYS, MAX_RANGE_CHUNK_KEYS, RANGE_CHUNK_BYTES};
use crate::member::context::Consistency;
use crate::member::read_limiter::{read_large, read_state};
use crate::requests::access::auth::read_authorized;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::Service;
use crate::threads::stages::StageInProgress;

/// Number of keys in the first part of a streamed range. Later parts are adjusted to the size of
/// the keys.
const RANGE_FIRST_KEYS: usize = 10;

/// One part of a streamed range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeChunk {
    /// The responding member, and the current revision when the stream began. All parts are read at
    /// this revision, unless the request specifies another revision.
    pub header: Header,
    /// The keys in this part, in order. Only the last part has valid values for `more`, which says
    /// whether the limit cut off any keys, and for `count`, which is the number of keys in the
    /// range regardless of the limit.
    pub response: RangeResponse,
    /// Whether this is the last part.
    pub last: bool,
}

/// How to handle a range that is too large to read without reserving memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LargeRange {
    /// Wait for the memory, and return the range in one response.
    Whole,
    /// Reject the request if its keys are in key order, so that the caller reads it in parts
    /// instead.
    Streamed,
}

/// The position in a range that is read in parts.
pub(crate) struct RangeCursor {
    /// The request for the remaining keys, at the revision of all parts.
    pub(crate) rest: RangeRequest,
    header: Header,
    sent: i64,
    /// Keys that may still be sent under the limit.
    left: i64,
    /// Number of keys to read for the next part.
    keys: usize,
    pub(crate) ended: bool,
}

/// Rejects requests whose result is not in key order or is filtered.
pub(crate) fn check_streamed(request: &RangeRequest) -> Result<(), Rejection> {
    request.validate()?;
    if !request.comes_in_order() {
        let why = "a streamed range is always unfiltered and in key order; use a normal range \
                   request instead";
        return Err(Rejection::invalid("sort or filter", why));
    }
    Ok(())
}

impl RangeCursor {
    /// The start of a range. `header` contains the current revision.
    pub(crate) fn new(request: RangeRequest, header: Header) -> Self {
        let left = if request.limit > 0 { request.limit } else { i64::MAX };
        let revision = if request.revision > 0 { request.revision } else { header.revision };
        // This member has the revision, so later parts need no quorum.
        let rest = RangeRequest { revision, serializable: true, limit: 0, ..request };
        Self { rest, header, sent: 0, left, keys: RANGE_FIRST_KEYS, ended: false }
    }

    /// Maximum number of keys of the next part.
    pub(crate) fn next_keys(&self) -> usize {
        self.keys.min(usize::try_from(self.left).unwrap_or(usize::MAX))
    }

    /// Whether the request's limit cuts off the keys that follow `kvs`.
    pub(crate) fn is_cut_off(&self, kvs: &[KeyValue], more: bool) -> bool {
        more && (kvs.len() as i64) >= self.left
    }

    /// The number of keys that were sent.
    pub(crate) fn sent(&self) -> i64 {
        self.sent
    }

    /// Builds a chunk that is not the last, and moves the cursor past its keys.
    pub(crate) fn advance(&mut self, kvs: Vec<KeyValue>) -> RangeChunk {
        self.sent += kvs.len() as i64;
        self.left -= kvs.len() as i64;

        // Adjust the number of keys, so that the next part is between half and all of the target
        // size.
        let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        if bytes >= RANGE_CHUNK_BYTES {
            self.keys = (kvs.len() / 2).max(1);
        } else if bytes <= RANGE_CHUNK_BYTES / 2 {
            self.keys = (self.keys * 2).min(MAX_RANGE_CHUNK_KEYS);
        }
        if let Some(last) = kvs.last() {
            self.rest.range = range_after(&self.rest.range, &last.key);
        }

        let response = RangeResponse { kvs, more: false, count: 0 };
        RangeChunk { header: self.header, response, last: false }
    }

    /// Builds the last chunk. Only this chunk reports `more` and `count`, which describe the whole
    /// range.
    pub(crate) fn finish(&mut self, response: RangeResponse) -> RangeChunk {
        self.ended = true;
        self.sent += response.kvs.len() as i64;
        RangeChunk { header: self.header, response, last: true }
    }
}

/// Reads the parts of a range from this member.
pub(crate) struct LocalRange {
    service: Arc<Service>,
    origin: RequestOrigin,
    /// The whole range.
    range: KeyRange,
}

impl LocalRange {
    /// Reads one part, if the caller may still read the range.
    pub(crate) async fn read(
        &self,
        rest: &RangeRequest,
        keys: usize,
    ) -> Result<(Vec<KeyValue>, bool), Error> {
        self.service.access.still_may_read(&self.origin.caller, &self.range)?;

        let request = rest.clone();
        let read = move |view: &dyn StateView| {
            raft_kv_store::read::page(view, &request, keys, RANGE_CHUNK_BYTES)
        };
        let runtime = &self.service.member.runtime;
        let timeout = self.origin.queue_timeout(runtime.request_timeout());
        let (_, kvs, more) = read_state(runtime, self.origin.node, timeout, read).await?;
        Ok((kvs, more))
    }

    /// Counts keys, if the caller may still read the range.
    pub(crate) async fn count(&self, request: RangeRequest) -> Result<i64, Error> {
        self.service.access.still_may_read(&self.origin.caller, &self.range)?;

        let origin = RequestOrigin { caller: Caller::Internal, ..self.origin.clone() };
        let timeout = self.service.member.runtime.request_timeout();
        let counted = self.service.counted::<Vec<KeyValue>>(&origin, &request, 0, timeout);
        Ok(counted.await?.1.count)
    }
}

/// Checks the caller's permissions and reads keys, using the same view for both. If the request
/// needs a count, this also returns notes for the cache of counts.
fn read_range<K: KeyCollector>(
    view: &dyn StateView,
    caller: &Caller,
    request: &RangeRequest,
    mut known: Option<CachedCount>,
    max_bytes: usize,
) -> StateResult<(Revision, RangeResponse<K>, ScanNotes)> {
    let access = AccessRequest::Range(&request.range);
    let read = || raft_kv_store::read::range_counted(view, request, &mut known, max_bytes);

    let before = needs_count(request).then(|| view.skipped());
    let found = read_authorized(view, caller, &access, Consistency::of(request), read)?;
    let skipped = before.map_or(0, |before| view.skipped().saturating_sub(before));
    Ok(found
        .map(|(revision, response)| (revision, response, ScanNotes { skipped, updated: known })))
}

/// Whether the request needs a separate count of its keys. As in etcd, each page reports the number
/// of all remaining keys. Counting them afresh for each page would make listing quadratic, so
/// counts are cached. Without a limit, the keys are simply counted as they are read.
fn needs_count(request: &RangeRequest) -> bool {
    !request.range.is_single() && (request.limit > 0 || request.count_only)
}

impl Service {
    /// Checks the caller's permissions and reads keys, in the form `K`.
    pub(crate) async fn range<K: KeyCollector>(
        &self,
        origin: &RequestOrigin,
        request: RangeRequest,
        large: LargeRange,
        timeout: Duration,
    ) -> Result<(Header, RangeResponse<K>), Error> {
        request.validate()?;
        // For a linearizable read, this waits for the read index.
        self.member.ready_to_read(Consistency::of(&request), timeout).await?;

        let read_within = |max_bytes| self.counted(origin, &request, max_bytes, timeout);
        let (revision, response) = if large == LargeRange::Streamed && request.comes_in_order() {
            read_within(self.responses.unreserved_bytes).await?
        } else {
            self.responses.read(origin, timeout, read_within).await?
        };
        Ok((self.member.header(revision), response))
    }

    /// Reads up to `max_bytes` of keys from the local state, using cached key counts where
    /// possible.
    async fn counted<K: KeyCollector>(
        &self,
        origin: &RequestOrigin,
        request: &RangeRequest,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<(Revision, RangeResponse<K>), Error> {
        let _stage = StageInProgress::begin("read");
        let lookup = || self.range_counts.lock().lookup(&request.range, request.revision);
        let cached = needs_count(request).then(lookup).flatten();

        // A short read is done at once. A long one waits for a thread that may block.
        let runtime = &self.member.runtime;
        let read = |view: &dyn StateView| {
            read_range(view, &origin.caller, request, cached.clone(), max_bytes)
        };
        let get = || self.direct_gets.try_run(|| self.member.read(read));
        let at_once = match request.range.is_single().then(get).flatten() {
            Some(found) => Some(found?),
            None => runtime.read_briefly(MAX_BRIEF_READ_KEYS, read)?,
        };
        let (revision, response, notes) = match at_once {
            Some(found) => found?,
            None => {
                let (request, caller) = (request.clone(), origin.caller.clone());
                let read = move |view: &dyn StateView| {
                    read_range(view, &caller, &request, cached.clone(), max_bytes)
                };
                let timeout = origin.queue_timeout(timeout);
                Box::pin(read_state(runtime, origin.node, timeout, read)).await?
            }
        };

        if needs_count(request) {
            let at = if request.revision > 0 { request.revision } else { revision };
            self.range_counts.lock().record(request, at, &response, notes);
        }
        Ok((revision, response))
    }

    /// Checks the caller's permissions and measures a range without reading its values.
    pub(crate) async fn range_measure_as(
        &self,
        origin: &RequestOrigin,
        request: RangeRequest,
        weigh: fn(&KeyValue, u64) -> u64,
        timeout: Duration,
    ) -> Result<(Header, RangeMeasure), Error> {
        check_streamed(&request)?;
        self.member.ready_to_read(Consistency::of(&request), timeout).await?;
        let caller = self.access.resolve_origin(origin, timeout).await?.caller;

        let read = move |view: &dyn StateView| {
            let access = AccessRequest::Range(&request.range);
            let measure = || raft_kv_store::read::measure(view, &request, weigh);
            read_authorized(view, &caller, &access, Consistency::of(&request), measure)
        };
        let (revision, measured) =
            read_large(&self.member.runtime, origin.node, origin.queue_timeout(timeout), read)
                .await?;
        Ok((self.member.header(revision), measured))
    }

    /// Checks the caller's permissions and starts to read a range of any size.
    pub(crate) async fn range_stream_as(
        self: &Arc<Self>,
        origin: &RequestOrigin,
        request: RangeRequest,
        timeout: Duration,
    ) -> Result<(LocalRange, RangeCursor), Error> {
        check_streamed(&request)?;
        self.member.ready_to_read(Consistency::of(&request), timeout).await?;
        let caller = self.access.resolve_origin(origin, timeout).await?.caller;

        let what = AccessRequest::Range(&request.range);
        let check = |view: &dyn StateView| {
            read_authorized(view, &caller, &what, Consistency::of(&request), || {
                raft_kv_store::read::check_readable(view, &request)
            })
        };
        let header = self.member.header(self.member.read(check)??);

        let origin = RequestOrigin { caller, ..origin.clone() };
        let source = LocalRange { service: self.clone(), origin, range: request.range.clone() };
        Ok((source, RangeCursor::new(request, header)))
    }
}
