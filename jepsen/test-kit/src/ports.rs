//! Selects free local addresses for members.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

const PORTS: Range<u16> = 10_000..30_000;

/// Returns a free loopback address for UDP and TCP. The port is outside the system's range for
/// outgoing connections, so that no client socket can take it before the member does.
///
/// # Errors
/// No port is free.
pub fn free_addr() -> Result<SocketAddr, String> {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    for _ in 0..PORTS.len() {
        let tried = TRIED.fetch_add(1, Ordering::Relaxed);
        let place = std::process::id().wrapping_mul(97).wrapping_add(tried) % PORTS.len() as u32;
        let addr = SocketAddr::from(([127, 0, 0, 1], PORTS.start + place as u16));
        if UdpSocket::bind(addr).is_ok() && TcpListener::bind(addr).is_ok() {
            return Ok(addr);
        }
    }
    Err(format!("no port of {PORTS:?} is free"))
}
