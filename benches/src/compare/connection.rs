//! A minimal gRPC client for unary calls with short requests.
//!
//! The clients share the CPUs with the server that they measure, and an HTTP/2 library would cost
//! them as much as a read costs raft-kv. This module therefore writes the frames itself (RFC 9113).
//! It does not decode headers, and considers a call successful if its response contains a message.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use raft_kv_grpc::codec::{PREFIX_BYTES, encode, message_len, single_message};
use raft_kv_grpc::endpoints::EtcdEndpoint;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const MAX_FRAME_BYTES: usize = 16_384;
const DEFAULT_WINDOW: usize = 65_535;
const RECEIVE_WINDOW: u32 = 1 << 30;
const READ_BYTES: usize = 64 << 10;

// Types of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

// Flags.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;

/// A connection to a member. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone)]
pub struct Connection(mpsc::UnboundedSender<Call>);

struct Call {
    path: &'static str,
    request: Bytes,
    response: BytesMut,
    caller: oneshot::Sender<Bytes>,
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl Connection {
    /// Connects to `endpoint`.
    ///
    /// # Errors
    /// `Unavailable` if that fails.
    pub async fn open(endpoint: &EtcdEndpoint, tls: Arc<ClientConfig>) -> Result<Self, Status> {
        let stream = endpoint.connect(Some(&tls)).await.map_err(failed)?;
        let (calls, queue) = mpsc::unbounded_channel();
        // If the connection fails, its pending calls fail too, so the task's result can be ignored.
        tokio::spawn(Http2::new().run(stream, queue));
        Ok(Self(calls))
    }

    /// Calls the method with this path, such as `/etcdserverpb.KV/Put`.
    ///
    /// # Errors
    /// `Unavailable` if the server rejects the call, or if the connection has failed.
    ///
    /// # Panics
    /// If the request has more than 16 KiB.
    pub async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: impl Message,
    ) -> Result<R, Status> {
        let request = encode(&request);
        assert!(request.len() <= MAX_FRAME_BYTES, "a request fits into one frame");

        let (caller, response) = oneshot::channel();
        self.0.send(Call { path, request, response: BytesMut::new(), caller }).map_err(failed)?;
        let response = response.await.map_err(|_| failed("the connection has failed"))?;
        let message = single_message(&response)
            .ok_or_else(|| failed(format!("the server rejected {path}")))?;
        R::decode(message).map_err(failed)
    }
}

/// The client's side of an HTTP/2 connection.
#[derive(Default)]
struct Http2 {
    output: BytesMut,
    /// Calls that wait for `send_window`.
    unsent: VecDeque<Call>,
    streams: HashMap<u32, Call>,
    next_stream: u32,
    send_window: usize,
    /// Bytes received since the last update of the receive window.
    received: u32,
    /// The values in the server's dynamic header table, newest first. There are too few for any to
    /// be evicted.
    header_table: VecDeque<&'static str>,
}

impl Http2 {
    fn new() -> Self {
        let mut new = Self {
            output: PREFACE.into(),
            next_stream: 1,
            send_window: DEFAULT_WINDOW,
            ..Self::default()
        };

        let window = RECEIVE_WINDOW.to_be_bytes();
        new.send(
            SETTINGS,
            0,
            0,
            &[&SETTINGS_INITIAL_WINDOW_SIZE.to_be_bytes()[..], &window].concat(),
        );
        new.send(WINDOW_UPDATE, 0, 0, &window);
        new
    }

    async fn run(
        mut self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        mut calls: mpsc::UnboundedReceiver<Call>,
    ) -> io::Result<()> {
        let mut input = BytesMut::new();
        loop {
            input.reserve(READ_BYTES);
            tokio::select! {
                call = calls.recv() => {
                    let Some(call) = call else { return Ok(()) };
                    self.unsent.push_back(call);
                    // Let other callers that have just received their responses share this write.
                    tokio::task::yield_now().await;
                    self.unsent.extend(std::iter::from_fn(|| calls.try_recv().ok()));
                }
                read = stream.read_buf(&mut input) => {
                    if read? == 0 {
                        return Ok(());
                    }
                    while let Some(len) = self.receive(&input) {
                        input.advance(len);
                    }
                }
            }

            while self.send_window >= MAX_FRAME_BYTES
                && let Some(call) = self.unsent.pop_front()
            {
                self.begin(call);
            }

            stream.write_all_buf(&mut self.output).await?;
            stream.flush().await?;
        }
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.output.put_uint(payload.len() as u64, 3);
        self.output.put_slice(&[kind, flags]);
        self.output.put_u32(stream);
        self.output.put_slice(payload);
    }

    fn begin(&mut self, call: Call) {
        let headers = self.headers(call.path);
        self.send(HEADERS, END_HEADERS, self.next_stream, &headers);
        self.send(DATA, END_STREAM, self.next_stream, &call.request);
        self.send_window -= call.request.len();
        self.streams.insert(self.next_stream, call);
        self.next_stream += 2;
    }

    /// Encodes the headers of a call with HPACK (RFC 7541). Each header is sent in full once, and
    /// as a table index from then on.
    fn headers(&mut self, path: &'static str) -> Vec<u8> {
        const INDEXED: u8 = 0x80;
        const NEW_ENTRY: u8 = 0x40;
        const METHOD_POST: u8 = 3;
        const SCHEME_HTTPS: u8 = 7;
        const NEWEST_ENTRY: u8 = 62;

        let mut block = Vec::with_capacity(8);
        block.extend([INDEXED | METHOD_POST, INDEXED | SCHEME_HTTPS]);

        let headers = [
            (":authority", "localhost"),
            (":path", path),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
        ];
        for (name, value) in headers {
            if let Some(age) = self.header_table.iter().position(|known| *known == value) {
                block.push(INDEXED | (NEWEST_ENTRY + age as u8));
                continue;
            }

            self.header_table.push_front(value);
            block.push(NEW_ENTRY);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.bytes());
            }
        }
        block
    }

    /// Handles the first frame of `input` and returns its length, if it is complete.
    fn receive(&mut self, input: &[u8]) -> Option<usize> {
        let (mut header, rest) = input.split_at_checked(FRAME_HEADER_BYTES)?;
        let len = header.get_uint(3) as usize;
        let mut payload = rest.get(..len)?;
        let kind = header.get_u8();
        let flags = header.get_u8();
        let stream = header.get_u32();

        match kind {
            DATA => self.receive_data(stream, payload),
            HEADERS if flags & END_STREAM != 0 => self.end(stream),
            RST_STREAM => self.end(stream),
            SETTINGS if flags & ACK == 0 => self.send(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => self.send(PING, ACK, 0, payload),
            WINDOW_UPDATE if stream == 0 => self.send_window += payload.get_u32() as usize,
            _ => {}
        }
        Some(FRAME_HEADER_BYTES + len)
    }

    fn receive_data(&mut self, stream: u32, data: &[u8]) {
        if let Some(Call { response, .. }) = self.streams.get_mut(&stream) {
            if let (true, Some(prefix)) = (response.is_empty(), data.first_chunk()) {
                response.reserve(PREFIX_BYTES + message_len(*prefix));
            }
            response.put_slice(data);
        }

        self.received += data.len() as u32;
        if self.received >= RECEIVE_WINDOW / 2 {
            let increment = std::mem::take(&mut self.received);
            self.send(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
    }

    fn end(&mut self, stream: u32) {
        if let Some(call) = self.streams.remove(&stream) {
            // The caller may have given up.
            let _ = call.caller.send(call.response.freeze());
        }
    }
}
