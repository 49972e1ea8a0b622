//! Opens the sockets on which a member listens. As in Go, and so in etcd, an unspecified address
//! serves IPv4 and IPv6.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use raft_kv_types::error::{Error, NotDone, Rejection};
use socket2::{Domain, Socket, Type};

/// The length of the queue of pending TCP connections. The kernel lowers this value to its own
/// limit.
const BACKLOG: i32 = i32::MAX;

/// Listens for TCP connections.
///
/// # Errors
/// Returns the operating system's error if the address cannot be bound.
pub fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    if !addr.ip().is_unspecified() {
        return TcpListener::bind(addr);
    }
    let Some(socket) = dual_stack_socket(Type::STREAM) else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, addr.port()));
    };

    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port())).into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Explains why a socket cannot be bound. `setting` names the setting and its value.
///
/// If the machine does not have the address, the result is [`Error::NotDone`], because DHCP or a VPN
/// may still provide it. Any other failure is [`Error::Rejected`].
pub fn bind_error(setting: String, error: &io::Error) -> Error {
    let why = match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            return Error::NotDone(NotDone::Unreachable(format!(
                "{setting}: this machine does not have this address; wait for the network to come \
                 up, or choose one of its own addresses, or 0.0.0.0 for all"
            )));
        }
        io::ErrorKind::AddrInUse => {
            "it is in use by another process; stop that process, or choose another port".to_owned()
        }
        _ => format!("{error}; choose another address"),
    };
    Rejection::invalid(setting, why).into()
}

/// Binds a UDP socket, which serves both IPv4 and IPv6 if `addr` is unspecified.
pub(crate) fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    if !addr.ip().is_unspecified() {
        return UdpSocket::bind(addr);
    }
    let Some(socket) = dual_stack_socket(Type::DGRAM) else {
        return UdpSocket::bind((Ipv4Addr::UNSPECIFIED, addr.port()));
    };

    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, addr.port())).into())?;
    Ok(socket.into())
}

/// Creates a dual-stack socket, or returns `None` if the system does not support IPv6.
fn dual_stack_socket(kind: Type) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV6, kind, None).ok()?;
    socket.set_only_v6(false).ok()?;
    Some(socket)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpStream};

    use super::*;

    #[test]
    fn either_unspecified_address_serves_each_family_of_this_machine() {
        let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        for any in ["0.0.0.0:0", "[::]:0"].map(|addr| addr.parse().unwrap()) {
            let (tcp, udp) = (bind_tcp(any).unwrap(), bind_udp(any).unwrap());
            for client in loopback.into_iter().filter_map(|ip| UdpSocket::bind((ip, 0)).ok()) {
                let ip = client.local_addr().unwrap().ip();
                TcpStream::connect((ip, tcp.local_addr().unwrap().port())).unwrap();

                client.connect((ip, udp.local_addr().unwrap().port())).unwrap();
                client.send(b"x").unwrap();
                udp.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
                udp.recv(&mut [0]).unwrap();
            }
        }
    }
}
