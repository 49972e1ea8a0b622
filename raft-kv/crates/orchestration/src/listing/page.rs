//! Paginated listings. All pages of a listing show the same revision.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{KeyRange, KeyValue, RangeRequest, Revision, wire_struct};

use crate::limits::{MAX_KEYS_PER_LIST_STEP, MAX_ORCHESTRATION_READ_KEYS, MAX_PAGE_BYTES};
use crate::store::KeyValueStore;
use crate::transaction::txn_builder::{ReadConsistency, read_keys};

/// Selects a page of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// [`ListPage::next`] of the previous page; `None` for the first page.
    pub after: Option<Bytes>,
    /// Maximum number of items; at least 1. A page also ends at [`MAX_PAGE_BYTES`], except with
    /// [`all`](Self::all) and [`at`](Self::at).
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

/// Reads one page of the keys in `range`, without their values.
pub async fn keys<S: KeyValueStore>(store: &S, range: KeyRange, page: Page) -> Result<Keys, Error> {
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

    // A page may be larger than what a single request returns.
    let mut kvs: Vec<KeyValue> = Vec::new();
    loop {
        let wanted = (page.limit - kvs.len()).min(MAX_KEYS_PER_LIST_STEP);
        let rest = KeyRange { key: from.clone(), end: range.end.clone() };
        let request = RangeRequest {
            revision,
            keys_only: true,
            ..RangeRequest::new(rest).limit(wanted as i64)
        };
        let (header, found) = store.range(request).await?;
        if revision == 0 {
            revision = header.revision;
        }

        let more = found.more || found.kvs.len() > wanted;
        kvs.extend(found.kvs.into_iter().take(wanted));
        let (true, Some(last)) = (more, kvs.last()) else {
            return Ok(Keys { kvs, revision, next: None });
        };

        if kvs.len() >= page.limit {
            let next = Cursor { revision, after: last.key.clone() }.to_bytes();
            return Ok(Keys { kvs, revision, next: Some(next) });
        }
        from = behind(&last.key);
    }
}

/// Reads one page of items. Each key in `range` identifies an item, and `keys_of` returns the keys
/// of that item's records.
pub async fn items<S: KeyValueStore, const N: usize>(
    store: &S,
    range: KeyRange,
    page: Page,
    keys_of: impl Fn(&Bytes) -> Option<[Bytes; N]>,
) -> Result<ListPage<[Option<KeyValue>; N]>, Error> {
    let max_bytes = if page.limit == usize::MAX { usize::MAX } else { MAX_PAGE_BYTES };
    let Keys { kvs, revision, mut next } = keys(store, range, page).await?;
    let (wanted, names): (Vec<_>, Vec<_>) =
        kvs.into_iter().filter_map(|kv| Some((keys_of(&kv.key)?, kv.key))).unzip();
    let items = read_within(store, &wanted, revision, max_bytes).await?;

    if items.len() < wanted.len() {
        next = Some(Cursor { revision, after: names[items.len() - 1].clone() }.to_bytes());
    }
    Ok(ListPage { items, revision, next })
}

/// Reads the records of the first items, up to and including the item with which their size reaches
/// `max_bytes`.
pub async fn read_within<S: KeyValueStore, const N: usize>(
    store: &S,
    wanted: &[[Bytes; N]],
    revision: Revision,
    max_bytes: usize,
) -> Result<Vec<[Option<KeyValue>; N]>, Error> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for wanted in wanted.chunks(MAX_ORCHESTRATION_READ_KEYS / N) {
        let mut kvs =
            read_keys(store, wanted.as_flattened(), revision, ReadConsistency::Linearizable)
                .await?
                .1
                .into_iter();
        for keys in wanted {
            let records = std::array::from_fn(|_| kvs.next().flatten());
            bytes +=
                keys[0].len() + records.iter().flatten().map(|kv| kv.value.len()).sum::<usize>();
            items.push(records);
            if bytes >= max_bytes {
                return Ok(items);
            }
        }
    }
    Ok(items)
}

/// Passes all keys in a range, with their values, to `take` in batches. Reads at `revision`, or at
/// the current revision if that is 0, and returns the revision that was read.
pub async fn scan<S: KeyValueStore>(
    store: &S,
    range: KeyRange,
    revision: Revision,
    mut take: impl FnMut(Revision, Vec<KeyValue>),
) -> Result<Revision, Error> {
    let mut scan = Scan::new(range, revision);
    while let Some(kvs) = scan.next(store).await? {
        take(scan.revision, kvs);
    }
    Ok(scan.revision)
}

/// Like [`scan`], for a caller that waits between the steps.
pub struct Scan {
    /// `None` after the last step.
    rest: Option<KeyRange>,
    revision: Revision,
    limit: usize,
}

impl Scan {
    pub fn new(range: KeyRange, revision: Revision) -> Self {
        Self { rest: Some(range), revision, limit: MAX_KEYS_PER_LIST_STEP }
    }

    /// Returns the next keys with their values. The first batch may be empty.
    pub async fn next(
        &mut self,
        store: &impl KeyValueStore,
    ) -> Result<Option<Vec<KeyValue>>, Error> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let (header, found) = loop {
            let request = RangeRequest::new(range.clone())
                .at_revision(self.revision)
                .limit(self.limit as i64);
            match store.range(request).await {
                // The values may be too large for one response.
                Err(Error::Rejected(Rejection::ResponseTooLarge { .. })) if self.limit > 1 => {
                    self.limit = self.limit.div_ceil(8);
                }
                response => break response?,
            }
        };

        if self.revision == 0 {
            self.revision = header.revision;
        }
        let last = if found.more { found.kvs.last() } else { None };
        self.rest = last.map(|last| KeyRange { key: behind(&last.key), ..range });
        Ok(Some(found.kvs))
    }
}

/// The smallest key that sorts after `key`.
pub fn behind(key: &Bytes) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}
