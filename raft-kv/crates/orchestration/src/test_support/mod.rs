//! The store, the clocks and the executors that the tests of this crate share.

mod clocks;
mod executor;
mod store;

pub(crate) use clocks::{CountingClock, TestClock};
pub(crate) use executor::{interleave, run};
pub(crate) use store::TestStore;
