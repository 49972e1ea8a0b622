//! What the manager's function receives from its controller.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft_kv_types::NodeId;

use crate::store::{Clock, KeyValueStore};
use crate::{CachedState, Fence, Orchestrator};

/// The handle through which a [`Controller`](crate::Controller) reads the cached state and calls the methods of a
/// fenced [`Orchestrator`].
#[derive(Clone, Debug)]
pub struct Leader<S, C> {
    pub(super) orchestrator: Orchestrator<S, C>,
    pub(super) fence: Fence,
    pub(super) state: Arc<CachedState>,
    pub(super) placed: Arc<Placements>,
}

/// Counts the workers that one call has taken. The state does not show their new tasks yet, so the
/// calls that overlap with this call skip them.
#[derive(Debug)]
pub(super) struct Placements {
    by_this_call: AtomicUsize,
    by_running_calls: Arc<AtomicUsize>,
}

impl Placements {
    pub fn new(by_running_calls: Arc<AtomicUsize>) -> Self {
        Self { by_this_call: AtomicUsize::new(0), by_running_calls }
    }

    fn add(&self) {
        self.by_this_call.fetch_add(1, Ordering::Relaxed);
        self.by_running_calls.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Placements {
    fn drop(&mut self) {
        self.by_running_calls.fetch_sub(*self.by_this_call.get_mut(), Ordering::Relaxed);
    }
}

impl<S, C> Leader<S, C> {
    /// All objects, tasks and workers, as they were when the call began.
    pub fn state(&self) -> &CachedState {
        &self.state
    }

    /// Like [`CachedState::least_loaded`], but continues after the workers that this call and
    /// concurrent calls have already taken.
    pub fn placements(&self) -> impl Iterator<Item = NodeId> {
        let taken = self.placed.by_running_calls.load(Ordering::Relaxed);
        self.state.least_loaded().skip(taken).inspect(|_| self.placed.add())
    }

    /// Chooses a worker for a new task in each of a service's `slots`. This is like
    /// [`placements`](Self::placements), but a retry avoids the workers on which its slot has
    /// failed within the last hour. If it has failed on all of them, they take turns. There are no
    /// results if no worker is available.
    pub fn place_slots(
        &self,
        service: &str,
        slots: impl IntoIterator<Item = u64>,
    ) -> impl Iterator<Item = (u64, NodeId)>
    where
        S: KeyValueStore,
        C: Clock,
    {
        self.state.place_slots(service, slots, self.placements(), self.clock().now())
    }

    /// The fence, for writes that do not use the orchestrator.
    pub fn fence(&self) -> &Fence {
        &self.fence
    }
}

impl<S, C> Deref for Leader<S, C> {
    type Target = Orchestrator<S, C>;

    fn deref(&self) -> &Self::Target {
        &self.orchestrator
    }
}
