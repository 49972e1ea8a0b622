//! Memory that several budgets can borrow once they have used up their own.
//!
//! Borrowing never waits, and a loan is never recalled. A budget must therefore be able to make
//! progress with its own memory alone.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// One budget's access to the spare memory. The default has nothing to borrow.
#[derive(Debug, Default)]
pub(crate) struct Borrower {
    /// The bytes that no budget has borrowed. All borrowers share this counter.
    spare: Arc<AtomicUsize>,
    /// The bytes that this borrower must leave to the others.
    untouchable: usize,
    borrowed: AtomicUsize,
}

impl Borrower {
    /// Creates a borrower that takes memory from `spare`, but never its last `untouchable` bytes.
    pub(crate) fn new(spare: &Arc<AtomicUsize>, untouchable: usize) -> Self {
        Self { spare: spare.clone(), untouchable, borrowed: AtomicUsize::new(0) }
    }

    /// The bytes that could be borrowed now.
    pub(crate) fn available(&self) -> usize {
        self.spare.load(Relaxed).saturating_sub(self.untouchable)
    }

    /// The total size of this borrower's loans, in bytes.
    pub(crate) fn borrowed(&self) -> usize {
        self.borrowed.load(Relaxed)
    }
}

/// Borrowed memory, which is repaid when this value is dropped.
#[derive(Debug)]
pub(crate) struct Loan {
    borrower: Arc<Borrower>,
    bytes: usize,
}

impl Loan {
    /// Creates a loan of no bytes.
    pub(crate) fn new(borrower: Arc<Borrower>) -> Self {
        Self { borrower, bytes: 0 }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes by which the loan could grow now.
    pub(crate) fn available(&self) -> usize {
        self.borrower.available()
    }

    /// Grows the loan to at least `bytes`. Returns false if there is not enough spare memory.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            return true;
        }

        let Borrower { spare, untouchable, borrowed } = &*self.borrower;
        let more = bytes - self.bytes;
        let take = |free: usize| free.checked_sub(more).filter(|left| left >= untouchable);
        if spare.try_update(Relaxed, Relaxed, take).is_err() {
            return false;
        }

        borrowed.fetch_add(more, Relaxed);
        self.bytes = bytes;
        true
    }

    /// Repays all but `bytes` of the loan.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let repaid = self.bytes.saturating_sub(bytes);
        if repaid > 0 {
            self.borrower.spare.fetch_add(repaid, Relaxed);
            self.borrower.borrowed.fetch_sub(repaid, Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
