//! Tracks which addresses connections come from, and limits how long one handshake can delay
//! others.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of addresses that are remembered because a valid certificate was used there.
const MAX_KNOWN_SOURCES: usize = 4096;

/// Returns the key under which the per-address limits count `from`. IPv6 addresses are grouped by
/// /64 network, because the owner of one address usually controls the whole network.
pub fn source_of(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !0 << 64)),
        v4 => v4,
    }
}

/// Addresses from which a valid certificate has been presented. New connections from these
/// addresses are privileged even before they have presented a certificate.
#[derive(Debug, Default)]
pub struct KnownSources(Mutex<HashSet<IpAddr>>);

impl KnownSources {
    /// Adds the address of a peer whose certificate was verified.
    pub fn insert(&self, from: IpAddr) {
        let mut known = self.0.lock();
        if known.len() >= MAX_KNOWN_SOURCES {
            // Addresses that are still in use will soon be added again.
            known.clear();
        }
        known.insert(source_of(from));
    }

    /// Returns whether a connection from `from` to the local address `to` is privileged.
    /// Connections from this machine always are.
    pub fn contains(&self, from: IpAddr, to: Option<IpAddr>) -> bool {
        to.is_some_and(|to| to.to_canonical() == from.to_canonical())
            || self.0.lock().contains(&source_of(from))
    }
}

/// Runs a handshake while holding `turn`, the permit that allowed it to start. The permit is
/// released after `turn_time`, so that a slow client does not hold up the next handshake. Returns
/// `None` after `timeout`.
pub async fn run_handshake<T>(
    turn: impl Sized,
    turn_time: Duration,
    timeout: Duration,
    handshake: impl Future<Output = T>,
) -> Option<T> {
    let mut handshake = pin!(handshake);
    if let Ok(outcome) = tokio::time::timeout(turn_time, handshake.as_mut()).await {
        return Some(outcome);
    }

    drop(turn);
    tokio::time::timeout(timeout.saturating_sub(turn_time), handshake).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FairQueue;
    use crate::limits::HANDSHAKE_TURN;

    fn v4(last: u32) -> IpAddr {
        IpAddr::V4((0x0a00_0000 + last).into())
    }

    #[test]
    fn hosts_of_an_ipv6_network_have_one_source() {
        let source = |text: &str| source_of(text.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:0:0:1"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_eq!(source("::ffff:10.0.0.1"), v4(1));
    }

    #[test]
    fn this_machine_and_addresses_with_certificates_are_known() {
        let (known, own) = (KnownSources::default(), Some(v4(1)));
        assert!(
            known.contains(v4(1), own)
                && !known.contains(v4(2), own)
                && !known.contains(v4(1), None)
        );
        known.insert(v4(2));
        assert!(known.contains(v4(2), own) && !known.contains(v4(3), own));
        for from in 0..3 * MAX_KNOWN_SOURCES as u32 {
            known.insert(v4(from));
        }
        assert!(known.0.lock().len() <= MAX_KNOWN_SOURCES);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_handshake_continues_without_its_turn() {
        let turns = FairQueue::new(10, 10);
        let turn = || turns.try_turn(v4(1), 1).unwrap();
        let handshake = async {
            tokio::time::sleep(HANDSHAKE_TURN * 2).await;
            turns.free()
        };
        assert_eq!(
            run_handshake(turn(), HANDSHAKE_TURN, HANDSHAKE_TURN * 3, handshake).await,
            Some(10)
        );
        let stalled = std::future::pending::<()>();
        assert_eq!(run_handshake(turn(), HANDSHAKE_TURN, HANDSHAKE_TURN * 3, stalled).await, None);
    }
}
