//! The network between programs. It delays messages, keeps their order, and breaks connections at a
//! cut.
//!
//! As in a real network, a program may take seconds to notice a broken connection. It notices
//! immediately if the other end has closed the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use tokio::sync::mpsc;

use super::executor::{MachineId, ProcessId};
use super::mailbox::{Connection, LinkEnd, LinkId, Mailbox, ProgramMessage};
use crate::scheduler::span;

const MIN_DELAY: Duration = Duration::from_micros(100);
const MAX_DELAY: Duration = Duration::from_millis(3);
/// A broken connection is noticed within this time.
const MAX_DETECTION_DELAY: Duration = Duration::from_secs(6);

/// An item that arrives at one end of a connection: a message, or the end of the connection.
pub(super) struct Arrival {
    link: LinkId,
    at: LinkEnd,
    message: Option<ProgramMessage>,
}

struct LinkEndState {
    process: ProcessId,
    inbox: Option<mpsc::UnboundedSender<ProgramMessage>>,
    last: Duration,
}

/// All connections between programs.
pub(super) struct ProgramNetwork {
    random: ChaCha8Rng,
    links: BTreeMap<LinkId, BTreeMap<LinkEnd, LinkEndState>>,
    broken: BTreeSet<LinkId>,
    cuts: BTreeSet<(MachineId, MachineId)>,
    next: LinkId,
}

impl ProgramNetwork {
    pub(super) fn new(random: ChaCha8Rng) -> Self {
        let links = BTreeMap::new();
        let broken = BTreeSet::new();
        let cuts = BTreeSet::new();
        Self { random, links, broken, cuts, next: 0 }
    }

    pub(super) fn split(&mut self, one: &[MachineId], other: &[MachineId]) {
        for a in one {
            self.cuts.extend(other.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
        }
    }

    pub(super) fn heal(&mut self) {
        self.cuts.clear();
    }

    pub(super) fn is_cut(&self, from: MachineId, to: MachineId) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// How long a message takes to another machine.
    pub(super) fn delay(&mut self) -> Duration {
        span(&mut self.random, MIN_DELAY, MAX_DELAY)
    }

    /// How long it takes until a program notices a broken connection.
    pub(super) fn detection_delay(&mut self) -> Duration {
        span(&mut self.random, Duration::from_millis(1), MAX_DETECTION_DELAY)
    }

    pub(super) fn connect(
        &mut self,
        mailbox: &Mailbox,
        caller: ProcessId,
        called: ProcessId,
    ) -> (Connection, Connection) {
        let id = self.next;
        self.next += 1;

        let mut ends = BTreeMap::new();
        let mut end = |side, process: ProcessId, peer: MachineId| {
            let (inbox, receiver) = mpsc::unbounded_channel();
            ends.insert(side, LinkEndState { process, inbox: Some(inbox), last: Duration::ZERO });
            Connection { mailbox: mailbox.clone(), id, side, peer, receiver }
        };
        let both = (
            end(LinkEnd::Caller, caller, called.machine),
            end(LinkEnd::Called, called, caller.machine),
        );

        self.links.insert(id, ends);
        both
    }

    /// Closes one end.
    pub(super) fn close(
        &mut self,
        link: LinkId,
        side: LinkEnd,
        now: Duration,
    ) -> Vec<(Duration, Arrival)> {
        if let Some(end) = self.links.get_mut(&link).and_then(|ends| ends.get_mut(&side)) {
            end.inbox = None;
        }
        self.send(link, side.other(), None, now)
    }

    /// Sends a message, or the end of the connection, to the end `at`. Returns what arrives, and
    /// when.
    pub(super) fn send(
        &mut self,
        link: LinkId,
        at: LinkEnd,
        message: Option<ProgramMessage>,
        now: Duration,
    ) -> Vec<(Duration, Arrival)> {
        let delay = self.delay();
        let Some(end) = self.links.get_mut(&link).and_then(|ends| ends.get_mut(&at)) else {
            return Vec::new();
        };
        end.last = end.last.max(now + delay);
        vec![(end.last, Arrival { link, at, message })]
    }

    /// Handles a process that has exited. The programs that are connected to it notice this sooner
    /// or later.
    pub(super) fn ended(&mut self, process: ProcessId, now: Duration) -> Vec<(Duration, Arrival)> {
        let of = |ends: &BTreeMap<LinkEnd, LinkEndState>| {
            ends.values().any(|end| end.process == process)
        };
        let all: Vec<LinkId> =
            self.links.iter().filter(|(_, ends)| of(ends)).map(|(id, _)| *id).collect();
        all.into_iter().flat_map(|link| self.break_off(link, now)).collect()
    }

    /// Breaks a connection. Each end notices after its own delay.
    fn break_off(&mut self, link: LinkId, now: Duration) -> Vec<(Duration, Arrival)> {
        if !self.broken.insert(link) {
            return Vec::new();
        }
        let hangup = |at| Arrival { link, at, message: None };
        [LinkEnd::Caller, LinkEnd::Called]
            .map(|side| (now + self.detection_delay(), hangup(side)))
            .into()
    }

    /// Delivers a message or a close. Returns the notifications to send if the connection is
    /// broken.
    pub(super) fn arrived(&mut self, arrival: Arrival, now: Duration) -> Vec<(Duration, Arrival)> {
        let Arrival { link, at, message } = arrival;
        let Some(ends) = self.links.get_mut(&link) else { return Vec::new() };

        let machines =
            (ends[&LinkEnd::Caller].process.machine, ends[&LinkEnd::Called].process.machine);
        match message {
            Some(_) if self.broken.contains(&link) => return Vec::new(),
            Some(_) if self.cuts.contains(&machines) => return self.break_off(link, now),
            Some(message) => {
                if let Some(inbox) = &ends[&at].inbox {
                    let _ = inbox.send(message);
                }
            }
            None => {
                ends.get_mut(&at).expect("a connection has two ends").inbox = None;
                if ends.values().all(|end| end.inbox.is_none()) {
                    self.links.remove(&link);
                    self.broken.remove(&link);
                }
            }
        }
        Vec::new()
    }
}
