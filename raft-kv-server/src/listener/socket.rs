//! The sockets of the listeners: TCP or Unix, with or without TLS, as etcd's URLs describe them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, fs, io};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

use crate::invalid_url::InvalidUrl;

/// Maximum number of client connections that wait to be accepted. The system may have a lower limit
/// (`net.core.somaxconn`).
const MAX_UNACCEPTED_CLIENTS: i32 = 4096;
/// The address that represents both ends of a Unix socket in limits and in the log.
const THIS_MACHINE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A connection, before TLS.
pub(super) type Stream = Either<TcpStream, UnixStream>;

/// Where a socket listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListenAddr {
    /// As in etcd, `0.0.0.0` and `[::]` both mean all addresses of both IP versions.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

/// A URL to listen on: `http://IP:PORT`, `https://IP:PORT`, `unix://PATH` or `unixs://PATH`. The
/// only host name that is allowed is `localhost`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListenUrl {
    /// The address.
    pub addr: ListenAddr,
    /// Whether connections use TLS.
    pub is_tls: bool,
}

impl FromStr for ListenUrl {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let addr = match scheme {
            "http" | "https" => {
                let addr = rest.trim_end_matches('/').replace("localhost:", "127.0.0.1:");
                let addr = if addr.starts_with(':') { format!("0.0.0.0{addr}") } else { addr };
                ListenAddr::Tcp(
                    addr.parse()
                        .map_err(|_| InvalidUrl(format!("expected IP:PORT instead of {rest}")))?,
                )
            }
            "unix" | "unixs" if !rest.is_empty() => ListenAddr::Unix(rest.into()),
            _ => {
                let expected =
                    "expected https://IP:PORT, http://IP:PORT, unixs://PATH or unix://PATH";
                return Err(InvalidUrl(expected.to_owned()));
            }
        };
        Ok(Self { addr, is_tls: scheme.ends_with('s') })
    }
}

impl fmt::Display for ListenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tls = if self.is_tls { "s" } else { "" };
        match &self.addr {
            ListenAddr::Tcp(addr) => write!(f, "http{tls}://{addr}"),
            ListenAddr::Unix(path) => write!(f, "unix{tls}://{}", path.display()),
        }
    }
}

impl ListenUrl {
    /// Whether only this machine can connect.
    pub fn is_local(&self) -> bool {
        match self.addr {
            ListenAddr::Tcp(addr) => addr.ip().is_loopback(),
            ListenAddr::Unix(_) => true,
        }
    }

    /// Begins to listen. Call it within a tokio runtime.
    ///
    /// # Errors
    /// Returns the operating system's error if the address cannot be used.
    pub fn bind(&self) -> io::Result<Socket> {
        let listener = match &self.addr {
            ListenAddr::Tcp(addr) => raft_kv::serving::bind_tcp(*addr)?,
            ListenAddr::Unix(path) => {
                return Socket::new(Either::Right(bind_unix(path)?), self.is_tls);
            }
        };
        Socket::tcp(listener, self.is_tls)
    }
}

/// Binds a Unix socket. A socket left behind by a process that has exited is replaced, but no other
/// file is.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(path).is_err_and(is_refused)
    {
        fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

/// A socket that listens.
#[derive(Debug)]
pub struct Socket {
    listener: Either<TcpListener, UnixListener>,
    pub(super) addr: SocketAddr,
    pub(super) protocols: Protocols,
}

/// The protocols that a socket's connections may use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Protocols {
    pub tls: bool,
    pub grpc: bool,
}

impl Socket {
    fn new(listener: Either<TcpListener, UnixListener>, tls: bool) -> io::Result<Self> {
        let addr = match &listener {
            Either::Left(tcp) => tcp.local_addr()?,
            Either::Right(_) => THIS_MACHINE,
        };
        Ok(Self { listener, addr, protocols: Protocols { tls, grpc: true } })
    }

    /// Uses a socket that is already bound. Call it within a tokio runtime.
    ///
    /// # Errors
    /// Returns the operating system's error if the socket cannot be used.
    pub fn tcp(listener: std::net::TcpListener, is_tls: bool) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        // The standard library sets a backlog of only 128. Any further clients would have to retry
        // at least a second later.
        rustix::net::listen(&listener, MAX_UNACCEPTED_CLIENTS)?;
        Self::new(Either::Left(TcpListener::from_std(listener)?), is_tls)
    }

    /// Serves only the HTTP pages and the JSON gateway on it.
    #[must_use]
    pub fn without_grpc(mut self) -> Self {
        self.protocols.grpc = false;
        self
    }

    /// The next connection, and the address of its client.
    pub(super) fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Stream, SocketAddr)>> {
        match &self.listener {
            Either::Left(tcp) => tcp.poll_accept(context).map_ok(|(stream, from)| {
                (Either::Left(stream), SocketAddr::new(from.ip().to_canonical(), from.port()))
            }),
            Either::Right(unix) => unix
                .poll_accept(context)
                .map_ok(|(stream, _)| (Either::Right(stream), THIS_MACHINE)),
        }
    }
}

/// The address that the client has connected to.
pub(super) fn local_ip(stream: &Stream) -> Option<IpAddr> {
    match stream {
        Either::Left(tcp) => tcp.local_addr().ok().map(|to| to.ip().to_canonical()),
        Either::Right(_) => Some(THIS_MACHINE.ip()),
    }
}

/// Whether a TCP client immediately begins a TLS handshake. No data is consumed.
pub(super) async fn begins_with_tls(stream: &Stream) -> bool {
    /// The type of the first record (RFC 8446, section 5.1). No HTTP request begins with this byte.
    const HANDSHAKE: u8 = 22;
    const TIMEOUT: Duration = Duration::from_secs(2);

    let Either::Left(tcp) = stream else { return false };
    let mut first = [0];
    let peeked = tokio::time::timeout(TIMEOUT, tcp.peek(&mut first)).await;
    matches!(peeked, Ok(Ok(1))) && first == [HANDSHAKE]
}

/// Waits until the client has sent something.
pub(super) async fn readable(stream: &Stream) -> io::Result<()> {
    match stream {
        Either::Left(tcp) => tcp.readable().await,
        Either::Right(unix) => unix.readable().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_in_etcd() {
        for (text, expect) in [
            ("http://localhost:1/", Some("http://127.0.0.1:1")),
            ("https://[::1]:1", Some("https://[::1]:1")),
            ("http://:1", Some("http://0.0.0.0:1")),
            ("unixs://localhost:1", Some("unixs://localhost:1")),
            ("https://host:1", None),
            ("127.0.0.1:1", None),
            ("unix://", None),
        ] {
            assert_eq!(
                text.parse::<ListenUrl>().ok().map(|url| url.to_string()).as_deref(),
                expect,
                "{text}"
            );
        }
    }

    #[tokio::test]
    async fn only_an_abandoned_unix_socket_is_replaced() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("socket");
        let first = bind_unix(&path).unwrap();
        bind_unix(&path).unwrap_err();
        drop(first);
        bind_unix(&path).unwrap();
        let file = temp_dir.path().join("file");
        fs::write(&file, "").unwrap();
        bind_unix(&file).unwrap_err();
    }
}
