//! Shares limited resources among callers, so that no caller can starve the others.
//!
//! [`FairBudget`] rejects a request that exceeds the caller's share, whereas [`FairQueue`] makes
//! the caller wait. Both identify a caller by a key, which is the node in its certificate or, if it
//! has no certificate, its address.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::spare_memory::{Borrower, Loan};

/// A limited amount of a resource, such as connections, watchers or bytes of memory.
///
/// A caller may hold as much as is still free. The first caller can therefore use half of the
/// total, the second half of the remainder, and so on, which always leaves something for a new
/// caller. There is no fixed limit per caller, because many clients may share a certificate or an
/// address.
#[derive(Debug)]
pub struct FairBudget<K> {
    total: usize,
    reserved: usize,
    used: Mutex<UsedBudget<K>>,
    released: Notify,
}

#[derive(Debug)]
struct UsedBudget<K> {
    total: usize,
    by_caller: HashMap<K, usize>,
    /// The spare memory that has been added to the budget.
    loan: Loan,
    /// Whether anyone waits for the next release. Most releases can then skip the notification.
    is_awaited: bool,
}

impl<K> UsedBudget<K> {
    /// The amount that is still free within `limit`, or that can be borrowed.
    fn free(&self, limit: usize) -> usize {
        limit.saturating_add(self.loan.bytes() + self.loan.available()).saturating_sub(self.total)
    }
}

impl<K: Copy + Eq + Hash> FairBudget<K> {
    /// Creates a budget, of which `reserved` can only be used by privileged callers.
    pub fn new(total: usize, reserved: usize) -> Arc<Self> {
        Self::borrowing(total, reserved, Borrower::default())
    }

    /// Like [`new`](Self::new), for a budget that borrows spare memory once `total` is used up.
    pub(crate) fn borrowing(total: usize, reserved: usize, borrower: Borrower) -> Arc<Self> {
        let loan = Loan::new(Arc::new(borrower));
        let used = UsedBudget { total: 0, by_caller: HashMap::new(), loan, is_awaited: false };
        Arc::new(Self { total, reserved, used: Mutex::new(used), released: Notify::new() })
    }

    /// Takes `amount` from the budget. Returns `None` if the caller would then hold more than was
    /// free before this call.
    pub fn try_take(self: &Arc<Self>, caller: K, amount: usize) -> Option<BudgetShare<K>> {
        self.try_take_as(caller, amount, false)
    }

    /// Like [`try_take`](Self::try_take), but a `privileged` caller can also use the reserved part.
    pub fn try_take_as(
        self: &Arc<Self>,
        caller: K,
        amount: usize,
        privileged: bool,
    ) -> Option<BudgetShare<K>> {
        let mut share = BudgetShare { budget: self.clone(), caller, amount: 0, privileged };
        share.resize(amount).then_some(share)
    }

    /// Like [`try_take`](Self::try_take), but only while the caller stays within half of its share.
    /// This is for optional work, such as reading ahead, which must not crowd out the caller's
    /// requests.
    pub fn try_take_within_half(
        self: &Arc<Self>,
        caller: K,
        amount: usize,
    ) -> Option<BudgetShare<K>> {
        let mut share = self.try_take(caller, 0)?;
        share.resize_within_half(amount).then_some(share)
    }

    /// Calls `attempt` now, and again whenever a part of this budget is released, until it returns a
    /// value. Cancel safe.
    pub async fn retry_on_release<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> T {
        loop {
            // Subscribe first, so that a release during the attempt is not missed.
            let released = self.released.notified();
            self.used.lock().is_awaited = true;

            match attempt() {
                Some(result) => return result,
                None => released.await,
            }
        }
    }

    /// Takes `most` if possible. Otherwise it tries half of that, a quarter and so on, down to
    /// `least`.
    pub fn take_up_to(
        self: &Arc<Self>,
        caller: K,
        most: usize,
        least: usize,
    ) -> Option<BudgetShare<K>> {
        std::iter::successors(Some(most), |amount| Some(amount / 2))
            .take_while(|amount| *amount >= least.max(1))
            .find_map(|amount| self.try_take(caller, amount))
    }

    /// Returns the size of the budget, excluding borrowed memory.
    pub fn guaranteed(&self) -> usize {
        self.total
    }

    /// The amount that a caller holds.
    pub fn used_by(&self, caller: K) -> usize {
        self.used.lock().by_caller.get(&caller).copied().unwrap_or(0)
    }

    /// Returns the amount in use, including borrowed memory.
    pub fn used(&self) -> usize {
        self.used.lock().total
    }

    /// The part of the guaranteed amount that a caller may use.
    fn limit(&self, privileged: bool) -> usize {
        if privileged { self.total } else { self.unreserved() }
    }

    /// The part of the guaranteed amount that is not reserved for privileged callers.
    fn unreserved(&self) -> usize {
        self.total - self.reserved
    }
}

/// A share of a [`FairBudget`], which is released when this value is dropped.
#[derive(Debug)]
pub struct BudgetShare<K: Copy + Eq + Hash> {
    budget: Arc<FairBudget<K>>,
    caller: K,
    amount: usize,
    privileged: bool,
}

impl<K: Copy + Eq + Hash> BudgetShare<K> {
    /// Returns the size of this share.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Whether the caller holds so much that it will soon be refused. A caller is refused once it
    /// holds as much as is still free, so this is true from two thirds of that amount.
    pub fn is_running_out(&self) -> bool {
        let used = self.budget.used.lock();
        let used_by_caller = used.by_caller.get(&self.caller).copied().unwrap_or(0);
        let free = used.free(self.budget.limit(self.privileged));
        let two_thirds_of_free = free / 3 * 2;
        used_by_caller > two_thirds_of_free
    }

    /// Changes the size of this share. Returns false and changes nothing if the caller would then
    /// hold more than was free before this call.
    pub fn resize(&mut self, amount: usize) -> bool {
        self.resize_within(amount, |free| free)
    }

    /// Like [`resize`](Self::resize), but the caller may hold only half as much.
    pub fn resize_within_half(&mut self, amount: usize) -> bool {
        // A caller with a full share holds half of the budget. With half a share, it holds a
        // quarter, which is a third of what remains free.
        self.resize_within(amount, |free| free / 3)
    }

    /// Like [`resize`](Self::resize), but with a stricter limit: `part` receives the free amount
    /// and returns how much the caller may hold.
    pub fn resize_within(&mut self, amount: usize, part: impl FnOnce(usize) -> usize) -> bool {
        if amount == self.amount {
            return true;
        }

        let budget = &*self.budget;
        let used = &mut *budget.used.lock();
        let limit = budget.limit(self.privileged);
        let free = used.free(limit);

        let entry = used.by_caller.entry(self.caller);
        let used_by_caller = if let Entry::Occupied(held) = &entry { *held.get() } else { 0 };
        let new_total = (used.total - self.amount).saturating_add(amount);

        if amount > self.amount {
            let is_fair = used_by_caller.saturating_add(amount - self.amount) <= part(free);
            if !is_fair || !used.loan.grow_to(new_total.saturating_sub(limit)) {
                return false;
            }
        } else {
            // Keep enough of the loan that the reserved part remains free.
            used.loan.shrink_to(new_total.saturating_sub(budget.unreserved()));
            if std::mem::take(&mut used.is_awaited) {
                budget.released.notify_waiters();
            }
        }

        used.total = new_total;
        match (entry, used_by_caller - self.amount + amount) {
            (Entry::Occupied(used_by_caller), 0) => {
                used_by_caller.remove();
            }
            (entry, used_by_caller) => {
                entry.insert_entry(used_by_caller);
            }
        }
        self.amount = amount;
        true
    }
}

impl<K: Copy + Eq + Hash> Drop for BudgetShare<K> {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A limited number of concurrent turns, for which callers wait.
///
/// Each caller first waits in its own queue, and enters the shared queue with no more turns than it
/// may hold at once. As a result, no matter how many turns one caller requests, it cannot build up
/// a backlog in front of another caller's first turn.
#[derive(Debug)]
pub struct FairQueue<K> {
    all: Arc<Semaphore>,
    total: usize,
    per_caller: usize,
    borrower: Arc<Borrower>,
    /// The number of calls that are waiting for turns.
    waiting: AtomicUsize,
    began_waiting: Notify,
    /// The turns that each caller can still take. An entry is stale once its caller holds no turns.
    callers: Mutex<HashMap<K, Weak<Semaphore>>>,
}

impl<K: Copy + Eq + Hash> FairQueue<K> {
    /// Creates a queue with `total` concurrent turns, of which each caller may hold `per_caller`.
    ///
    /// If turns are brief, `per_caller` can equal `total`. Otherwise, leave some turns for other
    /// callers.
    pub fn new(total: usize, per_caller: usize) -> Self {
        Self::borrowing(total, per_caller, Borrower::default())
    }

    /// Like [`new`](Self::new), for a queue in which each turn stands for one byte. The queue
    /// borrows spare memory whenever that saves a caller from waiting. Callers that do wait receive
    /// the queue's own turns in order of arrival.
    pub(crate) fn borrowing(total: usize, per_caller: usize, borrower: Borrower) -> Self {
        Self {
            all: Arc::new(Semaphore::new(total)),
            total,
            per_caller,
            borrower: Arc::new(borrower),
            waiting: AtomicUsize::new(0),
            began_waiting: Notify::new(),
            callers: Mutex::new(HashMap::new()),
        }
    }

    /// Waits until it can take `turns` turns at once. A request above the per-caller limit is
    /// reduced to that limit. Cancel safe.
    pub async fn turn(&self, caller: K, turns: usize) -> Turn {
        if let Some(turn) = self.try_turn(caller, turns) {
            return turn;
        }

        let _waiting = Waiting::begin(&self.waiting);
        self.began_waiting.notify_waiters();

        let never_closed = "the semaphores are never closed";
        let turns = self.at_most(turns);
        let of_caller = self.turns_of(caller).acquire_many_owned(turns).await.expect(never_closed);
        if let Some(of_all) = self.try_common_turns(turns) {
            return Turn { of_caller, of_all };
        }

        let own_turns = turns.min(u32::try_from(self.total).unwrap_or(u32::MAX));
        let of_all = self.all.clone().acquire_many_owned(own_turns).await.expect(never_closed);
        Turn { of_caller, of_all: CommonTurns::Own(of_all) }
    }

    /// Like [`turn`](Self::turn), but returns `None` instead of waiting.
    pub fn try_turn(&self, caller: K, turns: usize) -> Option<Turn> {
        let turns = self.at_most(turns);
        let of_caller = self.turns_of(caller).try_acquire_many_owned(turns).ok()?;
        Some(Turn { of_caller, of_all: self.try_common_turns(turns)? })
    }

    /// The number of turns that the queue has without borrowing.
    pub fn guaranteed(&self) -> usize {
        self.total
    }

    /// The number of turns that one caller can have at the same time.
    pub fn per_caller(&self) -> usize {
        self.per_caller
    }

    /// The number of the queue's own turns that are free.
    pub fn free(&self) -> usize {
        self.all.available_permits()
    }

    /// The number of turns that are taken, including borrowed ones.
    pub fn used(&self) -> usize {
        self.total - self.free() + self.borrower.borrowed()
    }

    /// Whether any caller is waiting for turns.
    pub fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Completes when a caller is waiting for turns, or begins to wait. Cancel safe.
    pub async fn contended(&self) {
        let began_waiting = self.began_waiting.notified();
        if !self.is_contended() {
            began_waiting.await;
        }
    }

    fn try_common_turns(&self, turns: u32) -> Option<CommonTurns> {
        if let Ok(own) = self.all.clone().try_acquire_many_owned(turns) {
            return Some(CommonTurns::Own(own));
        }
        let mut loan = Loan::new(self.borrower.clone());
        loan.grow_to(turns as usize).then_some(CommonTurns::Borrowed(loan))
    }

    fn at_most(&self, turns: usize) -> u32 {
        u32::try_from(turns.min(self.per_caller)).unwrap_or(u32::MAX)
    }

    fn turns_of(&self, caller: K) -> Arc<Semaphore> {
        let mut callers = self.callers.lock();
        if let Some(turns) = callers.get(&caller).and_then(Weak::upgrade) {
            return turns;
        }

        if callers.len() == callers.capacity() {
            callers.retain(|_, turns| turns.strong_count() > 0);
            // Double the capacity for the remaining callers, so that this sweep is rare.
            let remaining = callers.len();
            callers.reserve(remaining + 1);
        }

        let turns = Arc::new(Semaphore::new(self.per_caller));
        callers.insert(caller, Arc::downgrade(&turns));
        turns
    }
}

/// One or more turns of a [`FairQueue`], which are released when this value is dropped.
#[derive(Debug)]
pub struct Turn {
    of_caller: OwnedSemaphorePermit,
    of_all: CommonTurns,
}

/// The turns that a caller has taken from the shared pool.
#[derive(Debug)]
enum CommonTurns {
    Own(OwnedSemaphorePermit),
    Borrowed(Loan),
}

impl Turn {
    /// Keeps `turns` of these turns and releases the rest.
    pub fn keep(&mut self, turns: usize) {
        let shrink = |held: &mut OwnedSemaphorePermit| {
            drop(held.split(held.num_permits().saturating_sub(turns)));
        };

        shrink(&mut self.of_caller);
        match &mut self.of_all {
            CommonTurns::Own(held) => shrink(held),
            CommonTurns::Borrowed(loan) => loan.shrink_to(turns),
        }
    }
}

/// Counts a call as waiting, until it gets its turn or is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    /// Takes as much as possible for one caller, one by one.
    fn flood(
        budget: &Arc<FairBudget<u32>>,
        caller: u32,
        privileged: bool,
    ) -> Vec<BudgetShare<u32>> {
        std::iter::from_fn(|| budget.try_take_as(caller, 1, privileged)).collect()
    }

    #[test]
    fn no_caller_can_lock_out_others() {
        let budget = FairBudget::new(1000, 0);
        let mut floods = vec![flood(&budget, 0, false)];
        assert_eq!(floods[0].len(), 500);
        for caller in 1..9 {
            assert!(budget.try_take(1000, 1).is_some(), "locked out by {caller} callers");
            floods.push(flood(&budget, caller, false));
        }
        drop(floods);
        assert_eq!(budget.used(), 0);
        assert!(budget.used.lock().by_caller.is_empty());
        assert_eq!(flood(&budget, 1, false).len(), 500);
    }

    #[test]
    fn reserved_part_is_left_to_privileged_callers() {
        let budget = FairBudget::new(100, 10);
        let mut used: Vec<_> = (0..1000).filter_map(|caller| budget.try_take(caller, 1)).collect();
        assert_eq!(used.len(), 90);
        used.extend(budget.try_take_as(0, 1, true));
        assert_eq!(used.len(), 91);
        used.extend((1000..2000).filter_map(|caller| budget.try_take_as(caller, 1, true)));
        assert_eq!(budget.used(), 100);
    }

    #[test]
    fn share_grows_and_shrinks_within_the_budget() {
        let budget = FairBudget::new(100, 0);
        let mut one = budget.try_take(1, 10).unwrap();
        assert!(one.resize(50), "half of the budget");
        assert!(!one.resize(51) && budget.try_take(1, 1).is_none());
        assert_eq!(one.amount(), 50);
        assert_eq!(budget.used(), 50);
        let other = budget.try_take(2, 50).unwrap();
        assert!(one.resize(5), "less is always possible");
        drop(other);
        assert_eq!(budget.used(), 5);
        assert!(budget.try_take(1, 0).is_some());
    }

    #[test]
    fn later_shares_of_a_caller_are_smaller() {
        let budget = FairBudget::new(1024, 0);
        let shares: Vec<_> = std::iter::from_fn(|| budget.take_up_to(1, 256, 16)).collect();
        let amounts: Vec<_> = shares.iter().map(BudgetShare::amount).collect();
        assert_eq!(amounts, [256, 256], "half of the budget");
        assert_eq!(budget.take_up_to(2, 1024, 16).unwrap().amount(), 512);
        assert!(budget.take_up_to(1, 0, 0).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_release_wakes_a_waiting_caller() {
        let budget = FairBudget::new(100, 0);
        let mut held = budget.try_take(1, 50).unwrap();
        let mut attempts = 0;

        let waiting = budget.retry_on_release(|| {
            attempts += 1;
            budget.try_take(1, 20)
        });
        let releases = async {
            for amount in [45, 10] {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                held.resize(amount);
            }
        };
        let (taken, ()) = tokio::join!(waiting, releases);
        assert_eq!((taken.amount(), attempts), (20, 3));
    }

    type Waiting<'a> = Pin<Box<dyn Future<Output = Turn> + 'a>>;

    /// The turn, if it can begin now.
    fn begun(turn: &mut Waiting<'_>) -> Option<Turn> {
        match turn.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            std::task::Poll::Ready(turn) => Some(turn),
            std::task::Poll::Pending => None,
        }
    }

    #[test]
    fn flood_of_one_caller_delays_others_by_one_turn() {
        let queue = FairQueue::new(2, 2);
        let wait = |caller: u32| -> Waiting<'_> { Box::pin(queue.turn(caller, 1)) };
        let mut flood: Vec<_> = (0..400).map(|_| wait(1)).collect();
        let mut turns: Vec<_> = flood.iter_mut().filter_map(begun).collect();
        assert_eq!(turns.len(), 2, "a caller can have all turns");
        let mut other = wait(2);
        assert!(begun(&mut other).is_none());
        turns.pop();
        // The flood was there first.
        assert!(flood[2..].iter_mut().all(|turn| begun(turn).is_none()));
        let other = begun(&mut other).expect("it is next");
        assert!(queue.try_turn(3, 1).is_none());
        drop((turns, other, flood));
        assert_eq!(queue.free(), 2);
    }

    #[test]
    fn long_turns_leave_some_to_others() {
        let queue = FairQueue::new(10, 5);
        let mut all = queue.try_turn(1, 100).expect("as many as a caller can have");
        assert!(queue.try_turn(1, 1).is_none());
        assert!(queue.try_turn(2, 5).is_some());
        all.keep(2);
        assert_eq!(queue.free(), 8);
        assert!(queue.try_turn(1, 3).is_some() && queue.try_turn(1, 4).is_none());
    }

    #[test]
    fn callers_without_turns_are_forgotten() {
        let queue = FairQueue::new(10, 5);
        let kept = queue.try_turn(0, 1);
        for caller in 1..100_000u32 {
            let _ = queue.try_turn(caller, 1);
        }
        assert!(queue.callers.lock().len() < 100);
        assert!(kept.is_some() && queue.try_turn(0, 5).is_none());
    }
}
