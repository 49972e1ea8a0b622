//! Paginated listings. All pages of a listing show the same revision.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyRange, KeyValue, RangeRequest, Revision, wire_struct};

use crate::limits::{MAX_KEYS_PER_LIST_STEP, MAX_ORCHESTRATION_READ_KEYS};
use crate::store::KeyValueStore;
use crate::txn_builder::read_keys;

/// Selects a page of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// [`ListPage::next`] of the previous page; `None` for the first page.
    pub after: Option<Bytes>,
    /// Maximum number of items; at least 1.
    pub limit: usize,
}

impl Page {
    /// Everything in one response, which is held in memory completely.
    pub fn all() -> Self {
        Self { after: None, limit: usize::MAX }
    }

    /// The first `limit` items.
    pub fn first(limit: usize) -> Self {
        Self { after: None, limit }
    }

    /// Everything as it was at an earlier revision, for example that of a rollback point.
    pub fn at(revision: Revision) -> Self {
        let start = Cursor { revision, after: Bytes::new() };
        Self { after: Some(start.to_bytes()), limit: usize::MAX }
    }
}

/// A page of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListPage<T> {
    /// The items, ordered by ID. Tasks of a service are ordered by slot, then ID.
    pub items: Vec<T>,
    /// The revision of the listing, which is the same for all of its pages.
    pub revision: Revision,
    /// Cursor for the next page; `None` on the last page.
    pub next: Option<Bytes>,
}

/// Position from which a listing continues.
struct Cursor {
    revision: Revision,
    /// The last key of the previous page; empty for the first page.
    after: Bytes,
}
wire_struct!(Cursor { revision, after });

/// The keys of one page.
pub struct Keys {
    pub kvs: Vec<KeyValue>,
    pub revision: Revision,
    pub next: Option<Bytes>,
}

/// Reads one page of the keys in `range`.
pub async fn keys<S: KeyValueStore>(
    store: &S,
    range: KeyRange,
    page: Page,
    keys_only: bool,
) -> Result<Keys, Error> {
    let mut from = range.key.clone();
    let mut revision = 0;
    if page.limit == 0 {
        return Err(Rejection::invalid("page", "its limit is 0; give at least 1").into());
    }
    if let Some(after) = page.after {
        let cursor = Cursor::from_bytes(after).ok();
        let cursor = cursor.filter(|cursor| {
            cursor.revision > 0 && (cursor.after.is_empty() || range.contains(&cursor.after))
        });
        let Some(cursor) = cursor else {
            let why = "it does not belong to this listing; start with the first page";
            return Err(Rejection::invalid("page", why).into());
        };
        revision = cursor.revision;
        if !cursor.after.is_empty() {
            from = behind(&cursor.after);
        }
    }
    let mut kvs: Vec<KeyValue> = Vec::new();
    loop {
        let wanted = (page.limit - kvs.len()).min(MAX_KEYS_PER_LIST_STEP);
        let rest = KeyRange { key: from.clone(), end: range.end.clone() };
        let request = RangeRequest { revision, keys_only, ..RangeRequest::new(rest).limit(wanted as i64) };
        let (header, found) = store.range(request).await?;
        if revision == 0 {
            revision = header.revision;
        }
        let more = found.more || found.kvs.len() > wanted;
        kvs.extend(found.kvs.into_iter().take(wanted));
        let Some(last) = kvs.last().filter(|_| more) else {
            return Ok(Keys { kvs, revision, next: None });
        };
        if kvs.len() >= page.limit {
            let next = Cursor { revision, after: last.key.clone() }.to_bytes();
            return Ok(Keys { kvs, revision, next: Some(next) });
        }
        from = behind(&last.key);
    }
}

/// Reads any number of keys at one revision.
pub async fn read_all<S: KeyValueStore>(
    store: &S,
    keys: &[Bytes],
    revision: Revision,
) -> Result<Vec<Option<KeyValue>>, Error> {
    let mut all = Vec::with_capacity(keys.len());
    for keys in keys.chunks(MAX_ORCHESTRATION_READ_KEYS) {
        all.extend(read_keys(store, keys, revision, false).await?.1);
    }
    Ok(all)
}

fn behind(key: &Bytes) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}
