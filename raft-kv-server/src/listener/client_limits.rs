//! Limits the number of connected clients, and decides in which order their TLS handshakes are
//! served. Clients that connect and then do nothing cannot lock out others, no matter how many
//! addresses they use.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv::Role;
use raft_kv::serving::limits;
use raft_kv::serving::{
    BudgetShare, FairBudget, FairQueue, HandshakeError, run_handshake, source_of,
};
use tokio::sync::Notify;

/// A TLS handshake of the etcd API that takes longer than this can continue, but no longer counts
/// as being served.
const CLIENT_HANDSHAKE_TURN: Duration = Duration::from_millis(100);
/// The value of [`HandshakeError::reason`] for clients that exceed a limit.
pub const TOO_MANY: &str = "too_many_connections";

/// How many clients each stage of a connection holds per concurrent handshake. A handshake can
/// therefore last at least this many turns before newer handshakes displace it.
const CLIENTS_PER_TURN: usize = 8;

/// A client's address and, after its handshake, its role. Including the role keeps applications on
/// a member's machine, and clients that never complete a handshake, from using up that member's
/// share.
type SlotOwner = (IpAddr, Option<Role>);

/// The slot that one connection occupies.
pub type ConnectionSlot = BudgetShare<SlotOwner>;

/// Limits the number of connections, for each address and in total.
#[derive(Clone, Debug)]
pub struct ConnectionSlots(Arc<FairBudget<SlotOwner>>);

impl ConnectionSlots {
    /// Creates the slots. An eighth of them is reserved for members, and for handshakes from known
    /// addresses.
    pub fn new(max_connections: usize) -> Self {
        Self(FairBudget::new(max_connections, max_connections / 8))
    }

    /// Takes a slot for a handshake.
    pub fn accept(&self, from: IpAddr, is_known: bool) -> Option<ConnectionSlot> {
        self.0.try_take_as((source_of(from), None), 1, is_known)
    }

    /// Exchanges a handshake's slot for the slot of a client with a valid certificate.
    pub fn admit(
        &self,
        handshake: ConnectionSlot,
        from: IpAddr,
        role: Role,
    ) -> Option<ConnectionSlot> {
        drop(handshake);
        // This includes operators on a member's machine, who use the member's certificate.
        self.0.try_take_as((source_of(from), Some(role)), 1, role == Role::Manager)
    }

    /// The number of open connections.
    pub fn used(&self) -> usize {
        self.0.used()
    }
}

/// Queues TLS handshakes. If thousands ran at the same time, all of them would take so long that
/// their clients would give up.
#[derive(Debug)]
pub struct HandshakeQueue {
    /// Clients that have sent nothing yet.
    silent: ConnectionStage,
    /// Handshakes that have had their turn.
    started: ConnectionStage,
    /// The queue for this machine, and for addresses that have presented a valid certificate.
    known: FairQueue<IpAddr>,
    others: FairQueue<IpAddr>,
}

impl HandshakeQueue {
    /// Creates a queue that serves `handshakes` handshakes at the same time, half of them for known
    /// addresses. A single address can use at most half of the turns in its group.
    pub fn new(handshakes: usize) -> Self {
        let turns = || FairQueue::new(handshakes / 2, handshakes / 4);
        let stage = || ConnectionStage::new(handshakes * CLIENTS_PER_TURN);
        Self { silent: stage(), started: stage(), known: turns(), others: turns() }
    }

    /// Waits for `readable`, which completes when the client has sent something. A client gets no
    /// turn until then.
    ///
    /// # Errors
    /// Returns [`HandshakeError`] after a timeout, or if too many other clients have connected in
    /// the meantime.
    pub async fn first_data<T>(
        &self,
        readable: impl Future<Output = T>,
    ) -> Result<T, HandshakeError> {
        let timeout = tokio::time::timeout(limits::CLIENT_HANDSHAKE_TIMEOUT, readable);
        self.silent.run(timeout).await?.map_err(|_| timed_out())
    }

    /// Runs a handshake when it is its turn.
    ///
    /// # Errors
    /// Returns [`HandshakeError`] after a timeout, or if too many other handshakes have started in
    /// the meantime.
    pub async fn run<T>(
        &self,
        from: IpAddr,
        is_known: bool,
        handshake: impl Future<Output = T>,
    ) -> Result<T, HandshakeError> {
        let turns = if is_known { &self.known } else { &self.others };
        let turn = turns.turn(source_of(from), 1).await;

        let turn_time = CLIENT_HANDSHAKE_TURN;
        let timeout = limits::CLIENT_HANDSHAKE_TIMEOUT;
        let handshake = run_handshake(turn, turn_time, timeout, handshake);
        self.started.run(handshake).await?.ok_or_else(timed_out)
    }
}

fn timed_out() -> HandshakeError {
    let why = format!("not completed within {:?}", limits::CLIENT_HANDSHAKE_TIMEOUT);
    HandshakeError::of("deadline", why)
}

/// The clients that are at the same stage of connecting. If there are too many, the client that has
/// been there longest is disconnected. Clients that stall therefore displace only each other.
#[derive(Debug)]
pub struct ConnectionStage {
    max_clients: usize,
    /// The clients, in order of arrival. Clients that have left are removed lazily, when the stage
    /// appears to be full.
    clients: Mutex<VecDeque<Weak<Notify>>>,
}

impl ConnectionStage {
    /// Creates a stage that holds at most `max_clients` clients.
    pub fn new(max_clients: usize) -> Self {
        Self { max_clients, clients: Mutex::default() }
    }

    /// Runs `step` for a client that enters this stage.
    ///
    /// # Errors
    /// Returns [`HandshakeError`] if too many other clients have entered in the meantime.
    pub async fn run<T>(&self, step: impl Future<Output = T>) -> Result<T, HandshakeError> {
        let displaced = self.enter();
        tokio::select! {
            biased;
            ended = step => Ok(ended),
            () = displaced.notified() => {
                let why = "the client did not continue, and too many others are connecting".to_owned();
                Err(HandshakeError::of(TOO_MANY, why))
            }
        }
    }

    /// Adds a client, which is notified when it must leave.
    fn enter(&self) -> Arc<Notify> {
        let entered = Arc::new(Notify::new());
        let mut clients = self.clients.lock();
        if clients.len() >= self.max_clients {
            clients.retain(|client| client.strong_count() > 0);
        }
        if clients.len() >= self.max_clients
            && let Some(oldest) = clients.pop_front().and_then(|client| client.upgrade())
        {
            oldest.notify_one();
        }

        clients.push_back(Arc::downgrade(&entered));
        entered
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    fn address(number: usize) -> IpAddr {
        IpAddr::from([127, 0, 1, u8::try_from(number % 250).unwrap()])
    }

    #[test]
    fn applications_do_not_lock_out_a_member_on_the_same_machine() {
        let slots = ConnectionSlots::new(800);
        let connect = |from, role| slots.admit(slots.accept(from, true)?, from, role);
        let mut used = Vec::new();
        for number in 0..20 {
            used.extend(std::iter::from_fn(|| connect(address(number), Role::Client)));
        }
        assert_eq!(used.len(), 700, "the others are reserved");
        assert!(connect(address(0), Role::Manager).is_some());
        drop(used);
        assert_eq!(slots.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshakes_hardly_delay_others() {
        let queue = Arc::new(HandshakeQueue::new(limits::MAX_HANDSHAKES));
        for number in 0..4000 {
            let queue = queue.clone();
            tokio::spawn(async move { queue.run(address(number), false, pending::<()>()).await });
        }
        // The clock advances only when all of them wait.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let begun = Instant::now();
        queue.run(address(0), true, async {}).await.unwrap();
        assert!(begun.elapsed() < CLIENT_HANDSHAKE_TURN, "a known address");
        queue.run([10, 0, 0, 1].into(), false, async {}).await.unwrap();
        assert!(begun.elapsed() < limits::HANDSHAKE_TIMEOUT / 2, "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_do_not_continue_displace_each_other() {
        let mut queue = HandshakeQueue::new(0);
        queue.silent.max_clients = 10;
        let queue = Arc::new(queue);
        let begun = Instant::now();
        let mut silent = Vec::new();
        for _ in 0..15 {
            let queue = queue.clone();
            silent.push(tokio::spawn(async move { queue.first_data(pending::<()>()).await }));
        }
        let mut reasons = Vec::new();
        for client in silent {
            reasons.push(client.await.unwrap().unwrap_err().reason);
            if reasons.len() == 5 {
                assert_eq!(begun.elapsed(), Duration::ZERO);
            }
        }
        assert_eq!(reasons, [[TOO_MANY; 5], ["deadline"; 5], ["deadline"; 5]].concat());
    }
}
