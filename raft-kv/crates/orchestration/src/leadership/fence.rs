//! Fencing tokens for leaders. A leader acquires its fence at the start of its term and compares it
//! in each transaction, so that writes of a former leader are rejected however late they arrive.
//!
//! Only an administrator can reset a fence. A restore or a recovery closes all fences in its own
//! revision, so a closed fence is also how this crate learns of a restore.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{
    Compare, FenceRecord, KeyFamily, RangeRequest, Revision, Txn, TxnOp, TxnResponse, wire_struct,
};

use crate::limits::MAX_ORCHESTRATION_ATTEMPTS;
use crate::records::layout;
use crate::records::stored;
use crate::rules;
use crate::store::KeyValueStore;

/// A leader's fencing token. It is valid until a later leader acquires the fence with the same
/// name, or until the cluster is restored or recovered. Fences with different names are
/// independent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The leader's term.
    pub term: u64,
    key: Bytes,
    revision: Revision,
}

impl Fence {
    /// Acquires the fence `name` for `term`, a number above 0 that grows with each leader. A second
    /// call for the same term returns the same fence. Use one name for each election.
    ///
    /// # Errors
    /// [`Rejection::Fenced`] if a later term has acquired the fence; [`Rejection::FenceClosed`] if
    /// this term or a later one had it before a restore or a recovery; [`Rejection::Invalid`] for
    /// the term 0, one that exceeds the revision by more than a billion, or a name that is empty or
    /// too long; [`Rejection::TooManyFences`]; [`NotDone::Unreachable`] after a restore, until each
    /// worker has named its tasks or its session has timed out; errors of the store.
    pub async fn acquire<S: KeyValueStore>(
        store: &S,
        name: &str,
        term: u64,
    ) -> Result<Self, Error> {
        raise(store, key_of(name, term)?, term, Holder::Manager).await
    }

    /// Returns the fence `name` if `term` has acquired it and still holds it. Changes nothing.
    ///
    /// # Errors
    /// The same as for [`acquire`](Self::acquire), except that [`Rejection::FenceClosed`] is also
    /// returned for a term that has not acquired the fence.
    pub async fn held_by<S: KeyValueStore>(
        store: &S,
        name: &str,
        term: u64,
    ) -> Result<Self, Error> {
        let key = key_of(name, term)?;
        match held(store, &key).await? {
            (record, revision) if record.term == term && !record.is_closed => {
                Ok(Self { term, key, revision })
            }
            (record, _) => Err(outdated(term, record)),
        }
    }

    /// A condition that holds as long as the fence is valid. Add it to the leader's own
    /// transactions.
    pub fn compare(&self) -> Compare {
        Compare::mod_revision(self.key.clone()).equals(self.revision)
    }

    /// Fails if the fence is no longer valid.
    pub(crate) async fn check<S: KeyValueStore>(&self, store: &S) -> Result<(), Error> {
        let (record, revision) = held(store, &self.key).await?;
        if revision == self.revision { Ok(()) } else { Err(outdated(self.term, record)) }
    }
}

/// Acquires the fence of the store's own loops for a Raft term. This fence has no name, so no
/// manager can share it. After a restore, `now` is recorded as the time of the restore.
///
/// # Errors
/// As [`Fence::acquire`].
pub async fn acquire_store_fence<S: KeyValueStore>(
    store: &S,
    term: u64,
    now: SystemTime,
) -> Result<Fence, Error> {
    raise(store, layout::store_fence(), term, Holder::Store { now }).await
}

/// The names of all fences of managers, each with the highest term that has acquired it.
///
/// # Errors
/// Errors of the store.
pub async fn fence_terms<S: KeyValueStore>(store: &S) -> Result<Vec<(String, u64)>, Error> {
    let (_, found) = store.range(RangeRequest::new(KeyFamily::Fence.keys())).await?;
    let mut all = Vec::new();
    for kv in found.kvs {
        let FenceRecord { term, .. } = stored::read(&kv)?;
        all.extend(layout::last_part(&kv.key).map(|name| (name, term)));
    }
    Ok(all)
}

fn key_of(name: &str, term: u64) -> Result<Bytes, Rejection> {
    rules::check_name("fence name", name)?;
    if term == 0 {
        return Err(Rejection::invalid(
            "term",
            "it is 0; use a number that grows with each leader",
        ));
    }
    Ok(layout::fence(name))
}

/// The holder of a fence: a manager, or the loops of the store.
#[derive(Clone, Copy)]
enum Holder {
    Manager,
    Store { now: SystemTime },
}

/// The last restore or recovery.
pub(crate) struct RestoreRecord {
    pub(crate) revision: Revision,
    /// When the first leader noticed it.
    pub(crate) noticed: SystemTime,
}
wire_struct!(RestoreRecord { revision, noticed as millis });

/// Raises the fence to `term`.
async fn raise<S: KeyValueStore>(
    store: &S,
    key: Bytes,
    term: u64,
    holder: Holder,
) -> Result<Fence, Error> {
    let own = FenceRecord { term, is_closed: false };
    for _ in 0..MAX_ORCHESTRATION_ATTEMPTS {
        let (record, revision) = held(store, &key).await?;
        if record == own && revision != 0 {
            return Ok(Fence { term, key, revision });
        }
        if record.term >= term && revision != 0 {
            return Err(outdated(term, record));
        }

        let unchanged = Compare::mod_revision(key.clone()).equals(revision);
        let mut puts = vec![TxnOp::put(key.clone(), own.to_bytes())];
        match holder {
            Holder::Manager if record.is_closed => check_workers_are_back(store, revision).await?,
            // A restore cannot close a fence that was first used after the backup.
            Holder::Manager if revision == 0 => {
                check_workers_are_back(store, last_restore(store).await?).await?;
            }
            Holder::Store { now } if record.is_closed => {
                let restore = RestoreRecord { revision, noticed: now };
                puts.push(TxnOp::put(layout::last_restore(), restore.to_bytes()));
            }
            Holder::Manager | Holder::Store { .. } => {}
        }

        let (header, response) = store.txn(Txn::new().when([unchanged]).then(puts)).await?;
        if response.succeeded {
            return Ok(Fence { term, key, revision: header.revision });
        }
    }
    Err(Error::NotDone(NotDone::Busy))
}

/// Fails while any worker still has only its session from before a restore. Otherwise, a manager
/// would fill slots whose tasks are running but have not been claimed yet. `restore` is 0 if there
/// was no restore.
async fn check_workers_are_back<S: KeyValueStore>(
    store: &S,
    restore: Revision,
) -> Result<(), Error> {
    if restore == 0 {
        return Ok(());
    }

    let sessions = RangeRequest::new(layout::all_alive()).keys_only().limit(1);
    let (_, old) = store.range(RangeRequest { max_mod_revision: restore - 1, ..sessions }).await?;
    if old.kvs.is_empty() {
        return Ok(());
    }
    let why = "the cluster was restored, and is waiting for its workers to report their tasks";
    Err(Error::NotDone(NotDone::Unreachable(why.into())))
}

/// The revision of the last restore or recovery; 0 if there was none.
pub(crate) async fn last_restore<S: KeyValueStore>(store: &S) -> Result<Revision, Error> {
    let (record, revision) = held(store, &layout::store_fence()).await?;
    if record.is_closed {
        return Ok(revision);
    }
    Ok(restore_record(store).await?.map_or(0, |restore| restore.revision))
}

/// The last restore that a leader has noticed.
pub(crate) async fn restore_record<S: KeyValueStore>(
    store: &S,
) -> Result<Option<RestoreRecord>, Error> {
    let (_, found) = store.range(RangeRequest::key(layout::last_restore())).await?;
    found.kvs.first().map(stored::read).transpose()
}

/// The error for a fence of `term` that is no longer valid. Only a restore or a recovery can lose a
/// term.
fn outdated(term: u64, FenceRecord { term: held, is_closed }: FenceRecord) -> Error {
    if is_closed || held <= term {
        Rejection::FenceClosed { held }
    } else {
        Rejection::Fenced { term, held }
    }
    .into()
}

/// Executes `op`, unless the fence is no longer valid.
pub(crate) async fn commit<S: KeyValueStore>(
    store: &S,
    fence: Option<&Fence>,
    op: TxnOp,
) -> Result<TxnResponse, Error> {
    let (_, done) = store.txn(Txn::new().when(fence.map(Fence::compare)).then([op])).await?;
    if done.succeeded {
        return Ok(done);
    }
    fence.expect("the fence is the only condition").check(store).await?;
    Err(Error::NotDone(NotDone::Busy))
}

/// Returns the record of a fence and the revision that wrote it; zeros if there is none.
async fn held<S: KeyValueStore>(store: &S, key: &Bytes) -> Result<(FenceRecord, Revision), Error> {
    let (_, found) = store.range(RangeRequest::key(key.clone())).await?;
    let Some(kv) = found.kvs.first() else { return Ok(Default::default()) };
    let malformed = |_| Rejection::Malformed { what: raft_kv_types::readable(key) };
    Ok((FenceRecord::from_bytes(kv.value.clone()).map_err(malformed)?, kv.mod_revision))
}
