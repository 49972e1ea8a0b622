//! A fencing token for leaders. A leader acquires it at the start of its term and compares it in
//! each transaction, so that writes of a former leader are rejected however late they arrive.

use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{Compare, RangeRequest, Revision, Txn, TxnOp, TxnResponse};

use crate::layout;
use crate::limits::MAX_ORCHESTRATION_ATTEMPTS;
use crate::store::KeyValueStore;

/// A leader's fencing token. It is valid until a later leader acquires its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fence {
    /// The leader's term.
    pub term: u64,
    revision: Revision,
}

impl Fence {
    /// Acquires the fence for `term`. A second call for the same term returns the same fence.
    ///
    /// # Errors
    /// [`Rejection::Fenced`] if a later term has acquired the fence, and errors of the store.
    pub async fn acquire<S: KeyValueStore>(store: &S, term: u64) -> Result<Self, Error> {
        for _ in 0..MAX_ORCHESTRATION_ATTEMPTS {
            let (held, revision) = held(store).await?;
            if held == term && revision != 0 {
                return Ok(Self { term, revision });
            }
            if held > term {
                return Err(Rejection::Fenced { term, held }.into());
            }
            let put = TxnOp::put(layout::fence(), term.to_le_bytes().to_vec());
            let (header, answer) = store.txn(Txn::new().when([at(revision)]).then([put])).await?;
            if answer.succeeded {
                return Ok(Self { term, revision: header.revision });
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }

    /// A condition that holds until a later leader acquires the fence. Add it to the leader's own
    /// transactions.
    pub fn compare(&self) -> Compare {
        at(self.revision)
    }

    /// Fails if a later leader has acquired the fence.
    pub(crate) async fn check<S: KeyValueStore>(self, store: &S) -> Result<(), Error> {
        let (held, revision) = held(store).await?;
        if revision == self.revision {
            Ok(())
        } else {
            Err(Rejection::Fenced { term: self.term, held }.into())
        }
    }
}

/// Executes `op`, unless a later leader has acquired the fence.
pub(crate) async fn commit<S: KeyValueStore>(
    store: &S,
    fence: Option<Fence>,
    op: TxnOp,
) -> Result<TxnResponse, Error> {
    let (_, done) = store.txn(Txn::new().when(fence.as_ref().map(Fence::compare)).then([op])).await?;
    if done.succeeded {
        return Ok(done);
    }
    fence.expect("the fence is the only condition").check(store).await?;
    Err(Error::NotDone(NotDone::Busy))
}

fn at(revision: Revision) -> Compare {
    Compare::mod_revision(layout::fence()).equals(revision)
}

/// Returns the newest term and the revision that acquired it; zeros if there is none.
async fn held<S: KeyValueStore>(store: &S) -> Result<(u64, Revision), Error> {
    let (_, found) = store.range(RangeRequest::key(layout::fence())).await?;
    let Some(kv) = found.kvs.first() else { return Ok((0, 0)) };
    let Ok(term) = <[u8; 8]>::try_from(kv.value.as_ref()) else {
        return Err(Rejection::Malformed { what: raft_kv_types::readable(&kv.key) }.into());
    };
    Ok((u64::from_le_bytes(term), kv.mod_revision))
}
