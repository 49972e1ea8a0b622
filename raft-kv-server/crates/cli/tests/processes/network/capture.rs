//! Relays that record all traffic between members, and between clients and members, in both
//! directions. They forward the bytes unchanged and stop when the test ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket, tcp};
use tokio::runtime::Runtime;

/// The protocol of a relay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// The direction of a chunk of data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

/// One TCP connection, or all datagrams of one client address, in the order of arrival.
#[derive(Clone, Debug)]
pub struct Flow {
    pub kind: Protocol,
    /// The name of the relay.
    pub relay: &'static str,
    pub pieces: Vec<(Direction, Vec<u8>)>,
}

impl Flow {
    /// All bytes of one direction.
    pub fn stream(&self, way: Direction) -> Vec<u8> {
        let pieces = self.pieces.iter().filter(|(is, _)| *is == way);
        pieces.flat_map(|(_, bytes)| bytes).copied().collect()
    }
}

/// The recorded flows of all relays.
#[derive(Clone, Default)]
struct FlowLog(Arc<Mutex<Vec<Flow>>>);

impl FlowLog {
    fn begin(&self, kind: Protocol, relay: &'static str) -> usize {
        let mut flows = self.0.lock();
        flows.push(Flow { kind, relay, pieces: Vec::new() });
        flows.len() - 1
    }

    fn note(&self, flow: usize, way: Direction, bytes: &[u8]) {
        self.0.lock()[flow].pieces.push((way, bytes.to_vec()));
    }
}

/// A set of relays that record into the same list. They stop on drop.
pub struct Capture {
    runtime: Option<Runtime>,
    log: FlowLog,
}

/// A running relay.
pub struct Relay {
    /// The address on which the relay listens.
    pub addr: SocketAddr,
    target: Arc<Mutex<SocketAddr>>,
}

impl Relay {
    /// The address to which the relay forwards.
    pub fn target_addr(&self) -> SocketAddr {
        *self.target.lock()
    }

    /// Changes the address to which the relay forwards.
    pub fn set_target(&self, target: SocketAddr) {
        *self.target.lock() = target;
    }
}

impl Capture {
    pub fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Self { runtime: Some(runtime), log: FlowLog::default() }
    }

    /// Starts a relay on a free loopback port.
    pub fn relay(&self, kind: Protocol, name: &'static str, target: SocketAddr) -> Relay {
        let runtime = self.runtime.as_ref().expect("exists until drop");
        let to = Arc::new(Mutex::new(target));
        let (log, target) = (self.log.clone(), to.clone());
        let addr = runtime.block_on(async {
            if kind == Protocol::Udp {
                let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                let addr = front.local_addr().unwrap();
                tokio::spawn(forward_udp(Arc::new(front), name, target, log));
                addr
            } else {
                let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let addr = front.local_addr().unwrap();
                tokio::spawn(forward_tcp(front, name, target, log));
                addr
            }
        });
        Relay { addr, target: to }
    }

    /// All traffic recorded so far.
    pub fn flows(&self) -> Vec<Flow> {
        self.log.0.lock().clone()
    }

    /// The number of bytes recorded by one relay, in both directions.
    pub fn recorded_bytes(&self, relay: &str) -> usize {
        let flows = self.log.0.lock();
        let pieces = flows.iter().filter(|flow| flow.relay == relay).flat_map(|flow| &flow.pieces);
        pieces.map(|(_, bytes)| bytes.len()).sum()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(1));
        }
    }
}

async fn forward_udp(
    front: Arc<UdpSocket>,
    name: &'static str,
    target: Arc<Mutex<SocketAddr>>,
    log: FlowLog,
) {
    let mut flows: Vec<(SocketAddr, Arc<UdpSocket>, usize)> = Vec::new();
    let mut buffer = vec![0; 65_536];

    loop {
        // The operating system reports an error if the other end does not exist. The relay ignores
        // it, as a network would.
        let Ok((count, from)) = front.recv_from(&mut buffer).await else { continue };
        if !flows.iter().any(|(addr, ..)| *addr == from) {
            let upstream = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
            let flow = log.begin(Protocol::Udp, name);
            flows.push((from, upstream.clone(), flow));
            let (front, log) = (front.clone(), log.clone());
            tokio::spawn(async move {
                let mut buffer = vec![0; 65_536];
                loop {
                    let Ok((count, _)) = upstream.recv_from(&mut buffer).await else { continue };
                    log.note(flow, Direction::ToClient, &buffer[..count]);
                    let _ = front.send_to(&buffer[..count], from).await;
                }
            });
        }

        let (_, back, flow) = flows.iter().find(|(addr, ..)| *addr == from).expect("just added");
        log.note(*flow, Direction::ToServer, &buffer[..count]);
        let to = *target.lock();
        let _ = back.send_to(&buffer[..count], to).await;
    }
}

async fn forward_tcp(
    front: TcpListener,
    name: &'static str,
    target: Arc<Mutex<SocketAddr>>,
    log: FlowLog,
) {
    loop {
        let Ok((near, _)) = front.accept().await else { continue };
        let to = *target.lock();
        let Ok(far) = TcpStream::connect(to).await else { continue };
        let flow = log.begin(Protocol::Tcp, name);
        let ((near_read, near_write), (far_read, far_write)) =
            (near.into_split(), far.into_split());
        tokio::spawn(forward(near_read, far_write, flow, Direction::ToServer, log.clone()));
        tokio::spawn(forward(far_read, near_write, flow, Direction::ToClient, log.clone()));
    }
}

async fn forward(
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
    flow: usize,
    way: Direction,
    log: FlowLog,
) {
    let mut buffer = vec![0; 65_536];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        log.note(flow, way, &buffer[..count]);
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
    let _ = to.shutdown().await;
}
