//! Sends a flood of gRPC calls.
//!
//! This writes HTTP/2 frames itself (RFC 9113), because a library behaves too well: it stops sending
//! when its responses are not read, and does not send a request that is cancelled at once.

use std::io;
use std::net::Ipv4Addr;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::grpc_calls::{GrpcCall, Messages};
use super::traffic::{Manner, RECONNECT_PAUSE};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// The types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

// The flags of frames.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
const CANCEL: u32 = 8;
/// The flow control window with which a connection starts, in bytes.
const DEFAULT_WINDOW: usize = 65_535;
/// A window that a flood never uses up, in bytes.
const HUGE_WINDOW: u32 = 1 << 30;

/// The number of requests that a connection keeps open. Together, a caller's connections ask for
/// several times its share.
const OPEN_REQUESTS: usize = 2000;
/// The number of requests that are sent, or cancelled, together.
const BATCH: usize = 50;
/// The size of a frame with many messages, in bytes.
const FRAME_BYTES: usize = 1024;

/// Starts a flood, which continues until its tasks are aborted.
pub fn start(call: &GrpcCall, manner: Manner) -> JoinSet<()> {
    // A member refuses an address after a few wrong tokens, so each flood has an address of its own.
    let source = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), 1);

    let mut senders = JoinSet::new();
    for _ in 0..call.caller.connections() {
        let call = call.clone();
        senders.spawn(async move {
            // The member may close or refuse any connection.
            while send_flood(&call, manner, source).await.is_err() {
                sleep(RECONNECT_PAUSE).await;
            }
        });
    }
    senders
}

/// Sends requests on one connection until it is closed.
async fn send_flood(call: &GrpcCall, manner: Manner, source: Ipv4Addr) -> io::Result<()> {
    let (open_requests, batch) =
        if call.caller.is_stranger() { (1, 1) } else { (OPEN_REQUESTS, BATCH) };
    let mut connection = Connection::open(call, manner, source).await?;

    let (body, body_flags) = match call.messages {
        Messages::Unary => (call.message.to_vec(), END_STREAM),
        Messages::First => (call.message.to_vec(), 0),
        Messages::Endless => (call.message.repeat(FRAME_BYTES.div_ceil(call.message.len())), 0),
    };
    let headers = request_headers(&call.path);
    let stream_id = |request: usize| 2 * request as u32 + 1;

    let mut sent = 0;
    loop {
        let requests = sent..sent + batch;
        sent += batch;
        for id in requests.clone().map(stream_id) {
            connection.queue(HEADERS, END_HEADERS, id, &headers);
            connection.send_data(id, body_flags, &body).await?;
        }
        connection.flush().await?;

        if manner == Manner::Cancelled {
            connection.ping().await?;
            for id in requests.map(stream_id) {
                connection.queue(RST_STREAM, 0, id, &CANCEL.to_be_bytes());
            }
        } else if call.messages == Messages::Endless && sent >= open_requests {
            for id in (0..sent).map(stream_id).cycle() {
                connection.send_data(id, 0, &body).await?;
            }
        } else {
            connection.wait_for(|received| sent < received.closed_streams + open_requests).await?;
        }
    }
}

/// Encodes the headers of a gRPC request in HPACK (RFC 7541), without using the dynamic table.
fn request_headers(path: &str) -> Vec<u8> {
    // `:method: POST`, `:scheme: https`, `:authority: raft-kv`, and the name `:path`.
    const BEFORE_PATH: &[u8] = b"\x83\x87\x01\x07raft-kv\x04";
    const CONTENT_TYPE: &[u8] = b"\x0f\x10\x10application/grpc";

    assert!(path.len() < 127, "the length of {path} must fit into seven bits");
    [BEFORE_PATH, &[path.len() as u8], path.as_bytes(), CONTENT_TYPE].concat()
}

/// What the member has sent so far.
#[derive(Clone, Copy, Default)]
struct Received {
    /// The sum of the connection's window updates, in bytes.
    window: usize,
    closed_streams: usize,
    ping_responses: usize,
}

struct Connection {
    writer: WriteHalf<TlsStream<TcpStream>>,
    /// The frames that have not been written yet.
    queued: Vec<u8>,
    /// The number of bytes that count against the connection's window.
    data_bytes: usize,
    /// `None` if the socket is never read. The connection then waits for nothing, and relies on the
    /// member to process its requests before the window is used up.
    received: Option<watch::Receiver<Received>>,
    _reader: JoinSet<io::Result<()>>,
}

impl Connection {
    async fn open(call: &GrpcCall, manner: Manner, source: Ipv4Addr) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        let socket =
            socket.connect(call.caller.grpc_addr.parse().map_err(io::Error::other)?).await?;
        socket.set_nodelay(true)?;

        let name = ServerName::try_from(call.caller.server_name()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(call.caller.tls.clone()).connect(name, socket).await?;
        let (incoming, writer) = tokio::io::split(stream);

        let mut reader = JoinSet::new();
        let received = (manner != Manner::UnreadSocket).then(|| {
            let (progress, received) = watch::channel(Received::default());
            reader.spawn(read_frames(incoming, progress));
            received
        });
        let mut connection =
            Self { writer, queued: PREFACE.to_vec(), data_bytes: 0, received, _reader: reader };

        let stream_window = if manner == Manner::Unread { 0 } else { HUGE_WINDOW };
        let setting =
            [&SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &stream_window.to_be_bytes()];
        connection.queue(SETTINGS, 0, 0, &setting.concat());
        connection.queue(SETTINGS, ACK, 0, &[]);
        connection.queue(WINDOW_UPDATE, 0, 0, &HUGE_WINDOW.to_be_bytes());
        Ok(connection)
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.queued.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        self.queued.extend_from_slice(&[kind, flags]);
        self.queued.extend_from_slice(&stream.to_be_bytes());
        self.queued.extend_from_slice(payload);
    }

    /// Sends `data` in as many frames as it needs, each as soon as the window has room for it.
    async fn send_data(&mut self, stream: u32, flags: u8, data: &[u8]) -> io::Result<()> {
        const MAX_FRAME_BYTES: usize = 16 * 1024;

        let mut chunks = data.chunks(MAX_FRAME_BYTES).peekable();
        while let Some(chunk) = chunks.next() {
            self.data_bytes += chunk.len();
            let needed = self.data_bytes;
            self.wait_for(|received| DEFAULT_WINDOW + received.window >= needed).await?;

            self.queue(DATA, if chunks.peek().is_none() { flags } else { 0 }, stream, chunk);
            if self.queued.len() >= MAX_FRAME_BYTES {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Waits until the member has read all frames so far.
    async fn ping(&mut self) -> io::Result<()> {
        let before = self.received.as_ref().map_or(0, |received| received.borrow().ping_responses);
        self.queue(PING, 0, 0, &[0; 8]);
        self.wait_for(|received| received.ping_responses > before).await
    }

    /// Waits until `condition` holds. The queued frames are sent first if it does not hold yet.
    async fn wait_for(&mut self, condition: impl Fn(&Received) -> bool) -> io::Result<()> {
        let Some(mut received) = self.received.clone() else { return Ok(()) };
        if !condition(&received.borrow()) {
            self.flush().await?;
            received.wait_for(condition).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.writer.write_all(&self.queued).await?;
        self.queued.clear();
        self.writer.flush().await
    }
}

/// Reads and discards the member's frames. It counts the window updates, ping responses and closed
/// streams, because the sender waits for them.
async fn read_frames(
    incoming: ReadHalf<TlsStream<TcpStream>>,
    progress: watch::Sender<Received>,
) -> io::Result<()> {
    let mut incoming = BufReader::new(incoming);
    let mut payload = Vec::new();

    loop {
        let mut header = [0; 9];
        incoming.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, stream @ ..] = header;
        payload.resize(u32::from_be_bytes([0, high, middle, low]) as usize, 0);
        incoming.read_exact(&mut payload).await?;

        match (kind, &payload[..]) {
            (GOAWAY, _) => return Ok(()),
            (WINDOW_UPDATE, &[a, b, c, d]) if stream == [0; 4] => {
                let bytes = u32::from_be_bytes([a, b, c, d]) as usize;
                progress.send_modify(|received| received.window += bytes);
            }
            (PING, _) if flags & ACK != 0 => {
                progress.send_modify(|received| received.ping_responses += 1);
            }
            // Every gRPC response ends with trailers.
            (HEADERS, _) if flags & END_STREAM != 0 => {
                progress.send_modify(|received| received.closed_streams += 1);
            }
            _ => {}
        }
    }
}
