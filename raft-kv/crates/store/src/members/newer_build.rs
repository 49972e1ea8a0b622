//! Simulates a newer build: members of the simulator run either this build or one that supports a
//! higher cluster version. Only compiled with the feature `test-hooks`.

#[cfg(any(test, feature = "test-hooks"))]
use std::cell::Cell;

#[cfg(any(test, feature = "test-hooks"))]
thread_local! {
    static NEXT: Cell<bool> = const { Cell::new(false) };
}

/// Whether the current thread runs as the newer build.
#[cfg(any(test, feature = "test-hooks"))]
pub fn runs() -> bool {
    NEXT.with(Cell::get)
}

/// Always `false` without the feature `test-hooks`.
#[cfg(not(any(test, feature = "test-hooks")))]
#[inline(always)]
pub const fn runs() -> bool {
    false
}

/// Runs the current thread as the newer build (or as this one) until the returned guard is dropped.
#[cfg(any(test, feature = "test-hooks"))]
#[must_use]
pub fn enter(next: bool) -> Entered {
    Entered { before: NEXT.with(|now| now.replace(next)) }
}

/// The guard returned by [`enter`].
#[cfg(any(test, feature = "test-hooks"))]
#[derive(Debug)]
pub struct Entered {
    before: bool,
}

#[cfg(any(test, feature = "test-hooks"))]
impl Drop for Entered {
    fn drop(&mut self) {
        NEXT.with(|now| now.set(self.before));
    }
}
