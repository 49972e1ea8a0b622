//! Checks whether a peer's process has exited. If no process is using a UDP port, the machine
//! responds with an ICMP "port unreachable" message.
//!
//! The result is only a hint, and a wrong result must do no harm, because an attacker who can
//! partition two members can also forge this message. A missing response means nothing, because
//! many networks and firewalls drop ICMP.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use raft_kv_pki::endpoints::resolve;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::dial::any_port;

/// Timeout for the name lookup, and for the response of each address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Whether all addresses of `addr` (`host:port`) report that the port is closed. Takes at most 100
/// ms for the name lookup and 100 ms for each address.
pub async fn process_has_exited(addr: &str) -> bool {
    let Ok(Ok(addrs)) = timeout(PROBE_TIMEOUT, resolve(addr)).await else { return false };
    for to in addrs {
        if !port_is_closed(to).await {
            return false;
        }
    }
    true
}

async fn port_is_closed(to: SocketAddr) -> bool {
    let probe = async {
        let socket = UdpSocket::bind(any_port(to)).await?;
        socket.connect(to).await?;
        // This is too short for a QUIC packet, so a running endpoint ignores it.
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_open_port_is_in_use_and_a_closed_one_is_not() {
        let there = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let addr = there.local_addr().unwrap().to_string();
        assert!(!process_has_exited(&addr).await);
        drop(there);
        assert!(process_has_exited(&addr).await);
        assert!(!process_has_exited("no-such-host.invalid:1").await);
    }
}
