//! A proxy for the packets between members. The network routes packets to a TUN device, and this
//! process forwards them according to each link's conditions. Members notice only the conditions:
//! addresses, ports and certificates stay the same.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tappers::{Interface, Tun};

use crate::background::Background;
use crate::link_conditions::{Arrival, Link, LinkSimulator};

/// Name of the TUN device inside the run's network namespace.
pub const DEVICE: &str = "fault-proxy";
/// How soon the thread notices that the proxy was dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const UDP: u8 = 17;

/// The proxy. Dropping it removes the device.
#[derive(Debug)]
pub struct FaultProxy {
    /// The conditions of all links, which apply to the next packet.
    pub simulator: Arc<Mutex<LinkSimulator>>,
    _carrier: Background,
}

impl FaultProxy {
    /// Creates the device and forwards the packets sent to it.
    ///
    /// # Errors
    /// The machine has no TUN support.
    pub fn new(seed: u64) -> Result<Self, String> {
        let open = || {
            let mut device = Tun::new_named(Interface::new(DEVICE)?)?;
            device.set_nonblocking(true)?;
            Ok(device)
        };
        let device = open().map_err(|error: std::io::Error| {
            format!("/dev/net/tun, which network faults need: {error}")
        })?;

        let simulator = Arc::new(Mutex::new(LinkSimulator::new(seed)));
        let links = simulator.clone();
        let mut in_transit: BinaryHeap<PacketInTransit> = BinaryHeap::new();
        let (mut number, mut buffer) = (0, vec![0; 1 << 16]);

        let carrier = Background::repeat(move || {
            await_packet(&device, in_transit.peek().map(|Reverse((at, ..))| *at));
            // Reading also fails while the device is briefly down during network setup.
            while let Ok(len) = device.recv(&mut buffer) {
                let Some(link) = link_of(&buffer[..len]) else { continue };
                let now = Instant::now();
                for Arrival { at, corrupted } in links.lock().carry(link, len, now) {
                    let mut packet = buffer[..len].to_vec();
                    if let Some(position) = corrupted {
                        corrupt(&mut packet, position);
                    }
                    number += 1;
                    in_transit.push(Reverse((at, number, packet)));
                }
            }

            while in_transit.peek().is_some_and(|Reverse((at, ..))| *at <= Instant::now()) {
                let Some(Reverse((.., packet))) = in_transit.pop() else { break };
                // A packet that the kernel does not accept is lost, as on any network.
                let _ = device.send(&packet);
            }
        });
        Ok(Self { simulator, _carrier: carrier })
    }
}

/// A packet in transit, ordered by arrival time.
type PacketInTransit = Reverse<(Instant, u64, Vec<u8>)>;

/// Waits until a packet can be read or the next one is `due`, but not longer than `POLL_INTERVAL`.
fn await_packet(device: &Tun, due: Option<Instant>) {
    let next = due.map_or(POLL_INTERVAL, |at| at.duration_since(Instant::now()));
    let pause = Timespec::try_from(next.min(POLL_INTERVAL)).expect("a short time");
    // The result does not matter: available packets are read, and due packets are sent.
    let _ = poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&pause));
}

/// Returns the link that an IPv4 packet travels on. Bytes 15 and 19 are the last bytes of its
/// source and destination addresses (RFC 791), each of which is a member's index plus one.
fn link_of(packet: &[u8]) -> Option<Link> {
    let is_ipv4 = packet.len() >= 20 && packet[0] >> 4 == 4;
    let position = |byte: u8| usize::from(byte).checked_sub(1);
    if is_ipv4 { Some((position(packet[15])?, position(packet[19])?)) } else { None }
}

/// Corrupts one byte of a UDP payload and clears the checksum, so that the receiver has to detect
/// the damage. In other packets, any byte after the IP header may change, and the kernel detects
/// it.
fn corrupt(packet: &mut [u8], position: u32) {
    let header = usize::from(packet[0] & 0xf) * 4;
    let content = if packet[9] == UDP { header + 8 } else { header };
    if content >= packet.len() {
        return;
    }

    if packet[9] == UDP {
        packet[header + 6..header + 8].fill(0);
    }
    let at = content + position as usize % (packet.len() - content);
    packet[at] ^= 0x55;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_corrupted_after_their_headers() {
        let mut packet =
            vec![0x45, 0, 0, 32, 0, 0, 0, 0, 64, UDP, 0, 0, 10, 77, 0, 1, 10, 77, 0, 3];
        packet.extend([1, 2, 3, 4, 0, 12, 9, 9, b'a', b'b', b'c', b'd']);
        assert_eq!(link_of(&packet), Some((0, 2)));
        assert_eq!(link_of(&packet[..10]), None);
        assert_eq!(link_of(&[0x60; 40]), None);
        let before = packet.clone();
        corrupt(&mut packet, 6);
        assert_eq!(packet[..26], before[..26]);
        assert_eq!(packet[26..], [0, 0, b'a', b'b', b'c' ^ 0x55, b'd']);
    }
}
