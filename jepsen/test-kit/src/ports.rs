//! Selects free local addresses for members.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

const PORTS: Range<u16> = 10_000..30_000;
/// The number of ports that a process reserves at a time.
const PORTS_PER_BLOCK: u16 = 20;

/// Returns a loopback address whose port is free for both UDP and TCP.
///
/// The port lies outside the ephemeral range, so no client socket can take it before the member
/// binds it. It also stays reserved for as long as this process runs, so that a member can restart
/// on it.
///
/// # Errors
/// No port is free.
pub fn free_addr() -> Result<SocketAddr, String> {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().map_err(|error| error.to_string())?;
    loop {
        let Some(port) = reserved.next() else {
            *reserved = reserve().ok_or(format!("no port of {PORTS:?} is free"))?;
            continue;
        };
        let addr = SocketAddr::from(([127, 0, 0, 1], port));
        if UdpSocket::bind(addr).is_ok() && TcpListener::bind(addr).is_ok() {
            return Ok(addr);
        }
    }
}

/// Reserves a block of ports by binding its first port, and returns the others. The kernel frees
/// the block when this process exits. Each process starts its search at a different block, so that
/// a block is rarely reused immediately.
fn reserve() -> Option<Range<u16>> {
    let blocks = PORTS.step_by(PORTS_PER_BLOCK.into());
    let (count, skipped) = (blocks.len(), std::process::id() as usize % blocks.len());
    blocks.cycle().skip(skipped).take(count).find_map(|first| {
        std::mem::forget(UdpSocket::bind(("127.0.0.1", first)).ok()?);
        Some(first + 1..first + PORTS_PER_BLOCK)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_reserved_once() {
        assert_ne!(reserve().unwrap(), reserve().unwrap());
        assert_ne!(free_addr().unwrap(), free_addr().unwrap());
    }
}
