//! Merges the small HTTP/2 frames of each request body as soon as they arrive.
//!
//! To protect servers from floods of tiny frames, the h2 crate closes a connection on which too many
//! small DATA frames are waiting to be read, with the reason `too_many_data_frames`. Its limit is
//! derived from the receive window, and hyper has no setting for it. With the smallest window, about
//! 130 frames are enough. Ordinary clients exceed this limit, for example when they renew a few
//! hundred leases on one stream, or send a burst of gets.
//!
//! [`FrameMerger`] therefore lets a connection read only as many bytes per poll as h2 can safely
//! buffer. After each poll, it copies the new small frames into one buffer per request. This buffer
//! is charged to the caller, and its size is limited. Large frames are not read ahead, so flow
//! control still slows down a client that uploads faster than the service reads.
//!
//! A connection also stops reading once it has started many requests without being able to write a
//! byte. Otherwise, a client that never reads could pile up responses that no request pays for, such
//! as the refusals of its excess requests.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Bytes, BytesMut};
use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use raft_kv::NodeId;
use raft_kv::serving::BudgetShare;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::api::request_memory::RequestMemory;

/// A connection reads at most its receive window divided by this number in one poll. h2 tolerates
/// one small frame for every 512 bytes of the window, and a frame with a gRPC message takes at least
/// 14 bytes on the wire.
const READS_PER_WINDOW: usize = 40;
/// Frames below this size, in bytes, are merged.
const SMALL_FRAME_BYTES: usize = 2 * 1024;
/// The maximum number of merged bytes that one request buffers. This is enough for 65,000 lease
/// renewals.
const MAX_MERGED_BYTES: usize = 1024 * 1024;
/// The maximum number of merged bytes that a service receives at once. This is HTTP/2's default
/// frame size.
const MAX_CHUNK_BYTES: usize = 16 * 1024;

/// The number of requests that a connection starts while its socket accepts no data. A client on a
/// slow link must still be able to send requests, such as lease renewals, behind a large response.
const MAX_REQUESTS_WHILE_BLOCKED: usize = 128;

/// The next frame of a body, an error, or `None` at the end of the body.
type BodyItem = Option<Result<Frame<Bytes>, hyper::Error>>;

/// Merges the small frames of one connection. Clones refer to the same connection.
#[derive(Clone)]
pub(super) struct FrameMerger(Arc<ConnectionState>);

struct ConnectionState {
    bytes_per_poll: usize,
    /// The number of bytes that the connection may still read during the current poll.
    bytes_left: AtomicUsize,
    /// Whether a read was put off during the current poll, because `bytes_left` was 0.
    has_deferred_read: AtomicBool,
    /// Whether a write has had to wait for the client during the latest poll.
    is_write_blocked: AtomicBool,
    /// The number of requests that have started since the socket last accepted data.
    requests_since_write: AtomicUsize,
    /// The bodies that may have received new frames.
    woken_bodies: Mutex<Vec<Weak<Mutex<BodyState>>>>,
}

impl ConnectionState {
    /// Whether the client has to read some responses before any more of its requests are read.
    fn is_held_back(&self) -> bool {
        self.is_write_blocked.load(Ordering::Relaxed)
            && self.requests_since_write.load(Ordering::Relaxed) >= MAX_REQUESTS_WHILE_BLOCKED
    }
}

impl FrameMerger {
    /// Creates the merger for a connection whose receive window is `window` bytes.
    pub(super) fn new(window: u32) -> Self {
        Self(Arc::new(ConnectionState {
            bytes_per_poll: window as usize / READS_PER_WINDOW,
            bytes_left: AtomicUsize::new(0),
            has_deferred_read: AtomicBool::new(false),
            is_write_blocked: AtomicBool::new(false),
            requests_since_write: AtomicUsize::new(0),
            woken_bodies: Mutex::default(),
        }))
    }

    /// Wraps the connection's socket, which can then be read only within [`drive`](Self::drive).
    pub(super) fn limit_reads<S>(&self, stream: S) -> LimitedReads<S> {
        LimitedReads { stream, connection: self.0.clone() }
    }

    /// Notes that the connection has started a request.
    pub(super) fn count_request(&self) {
        self.0.requests_since_write.fetch_add(1, Ordering::Relaxed);
    }

    /// Wraps the body of a new request. Its buffer is charged to the same budget as `memory`.
    pub(super) fn merge(&self, body: Incoming, memory: &RequestMemory) -> MergedBody {
        let reader = Arc::new(AtomicWaker::new());
        let state = Arc::new_cyclic(|state| {
            let waker = BodyWaker {
                body: state.clone(),
                connection: self.0.clone(),
                reader: reader.clone(),
            };
            Mutex::new(BodyState {
                body,
                waker: Arc::new(waker).into(),
                merged: BytesMut::new(),
                following: None,
                is_bulk: false,
                memory: memory.clone(),
                reserved: None,
            })
        });

        // Frames may have arrived together with the headers.
        self.0.woken_bodies.lock().push(Arc::downgrade(&state));
        MergedBody { state, reader }
    }

    /// Polls `connection` until it completes, and merges the new frames after each poll.
    pub(super) fn drive<'a, C: Future>(
        &'a self,
        mut connection: Pin<&'a mut C>,
    ) -> impl Future<Output = C::Output> {
        poll_fn(move |context| {
            let state = &*self.0;
            let allowance = if state.is_held_back() { 0 } else { state.bytes_per_poll };
            state.is_write_blocked.store(false, Ordering::Relaxed);
            state.bytes_left.store(allowance, Ordering::Relaxed);
            let polled = connection.as_mut().poll(context);

            // A connection that is held back is woken as soon as its socket has room again.
            if state.has_deferred_read.swap(false, Ordering::Relaxed) && !state.is_held_back() {
                context.waker().wake_by_ref();
            }

            // The list must not stay locked, because reading a body can wake another body.
            let woken = std::mem::take(&mut *state.woken_bodies.lock());
            for body in woken.iter().filter_map(Weak::upgrade) {
                body.lock().read_ahead();
            }
            polled
        })
    }
}

/// A request body whose small frames are merged.
pub(super) struct MergedBody {
    state: Arc<Mutex<BodyState>>,
    reader: Arc<AtomicWaker>,
}

struct BodyState {
    body: Incoming,
    waker: Waker,
    /// The content of the small frames that the service has not read yet.
    merged: BytesMut,
    /// The item that follows `merged`, and that cannot be merged with it.
    following: Option<BodyItem>,
    /// Whether the latest frame was large. The next frame is then left to flow control.
    is_bulk: bool,
    memory: RequestMemory,
    /// The memory for `merged`, once it has outgrown the fixed charge for an open request.
    reserved: Option<BudgetShare<NodeId>>,
}

impl BodyState {
    /// Reads frames until none is left, a frame cannot be merged, or the buffer is full.
    fn read_ahead(&mut self) {
        while self.following.is_none() && !self.is_bulk && self.make_room() {
            let mut context = Context::from_waker(&self.waker);
            let Poll::Ready(item) = Pin::new(&mut self.body).poll_frame(&mut context) else {
                return;
            };

            let data = item.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            self.is_bulk = data.is_some_and(|data| data.len() >= SMALL_FRAME_BYTES);
            match data {
                Some(data) if !self.is_bulk => self.merged.extend_from_slice(data),
                _ => self.following = Some(item),
            }
        }
    }

    /// Reserves the memory for another small frame. Returns `false` if that is not possible.
    fn make_room(&mut self) -> bool {
        if self.merged.len() < SMALL_FRAME_BYTES {
            return true;
        }
        if self.merged.len() >= MAX_MERGED_BYTES {
            return false;
        }

        // The buffer doubles its capacity whenever it grows.
        let needed = (self.merged.len() + SMALL_FRAME_BYTES).next_power_of_two();
        if self.reserved.as_ref().is_some_and(|share| share.amount() >= needed) {
            return true;
        }
        let Some(share) = self.memory.reserve_unread(needed) else { return false };
        self.reserved = Some(share);
        true
    }

    /// Returns the oldest item that has been read ahead.
    fn take(&mut self) -> Option<BodyItem> {
        if self.merged.is_empty() {
            return self.following.take();
        }

        let chunk = if self.merged.len() > MAX_CHUNK_BYTES {
            self.merged.split_to(MAX_CHUNK_BYTES)
        } else {
            self.reserved = None;
            std::mem::take(&mut self.merged)
        };
        Some(Some(Ok(Frame::data(chunk.freeze()))))
    }

    /// The number of bytes that have been read ahead.
    fn unread_bytes(&self) -> usize {
        let following = match &self.following {
            Some(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        self.merged.len() + following
    }
}

impl Body for MergedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<BodyItem> {
        self.reader.register(context.waker());
        let mut state = self.state.lock();

        if state.merged.is_empty() && state.following.is_none() {
            state.is_bulk = false;
            state.read_ahead();
        }
        state.take().map_or(Poll::Pending, Poll::Ready)
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        let has_more = !state.merged.is_empty() || matches!(state.following, Some(Some(_)));
        !has_more && state.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let state = self.state.lock();
        match state.body.size_hint().exact() {
            Some(remaining) => {
                SizeHint::with_exact(remaining.saturating_add(state.unread_bytes() as u64))
            }
            None => SizeHint::new(),
        }
    }
}

/// Notifies both the connection and the service when a body has received a frame.
struct BodyWaker {
    /// h2 wakes and drops wakers while it holds its lock. The waker must therefore never touch or
    /// own the body, which needs the same lock.
    body: Weak<Mutex<BodyState>>,
    connection: Arc<ConnectionState>,
    reader: Arc<AtomicWaker>,
}

impl Wake for BodyWaker {
    fn wake(self: Arc<Self>) {
        self.connection.woken_bodies.lock().push(self.body.clone());
        self.reader.wake();
    }
}

/// A socket that pauses once the connection has read its allowance for the current poll.
pub(super) struct LimitedReads<S> {
    stream: S,
    connection: Arc<ConnectionState>,
}

impl<S> LimitedReads<S> {
    /// Notes whether a write or a flush has to wait, and returns its result.
    fn note_wait<T>(&self, result: Poll<T>) -> Poll<T> {
        self.connection.is_write_blocked.fetch_or(result.is_pending(), Ordering::Relaxed);
        result
    }

    /// Like [`note_wait`](Self::note_wait), and also notes whether the socket has accepted data.
    fn note_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if result.is_ready() {
            self.connection.requests_since_write.store(0, Ordering::Relaxed);
        }
        self.note_wait(result)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedReads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let allowed = self.connection.bytes_left.load(Ordering::Relaxed);
        if allowed == 0 {
            self.connection.has_deferred_read.store(true, Ordering::Relaxed);
            return Poll::Pending;
        }

        let filled_before = buffer.filled().len();
        if buffer.remaining() <= allowed {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        } else {
            let mut limited = ReadBuf::new(buffer.initialize_unfilled_to(allowed));
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut limited))?;
            let read = limited.filled().len();
            buffer.advance(read);
        }

        let read = buffer.filled().len() - filled_before;
        self.connection.bytes_left.store(allowed - read, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedReads<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.note_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(context);
        self.note_wait(result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::pin::pin;
    use std::time::Duration;

    use http::{Request, Response};
    use http_body_util::{BodyExt, Empty};
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use raft_kv::certificates::Identity;
    use raft_kv::serving::FairBudget;
    use raft_kv::serving::limits::UNVERIFIED_WINDOW_BYTES;
    use raft_kv::{ClusterId, Role};
    use tokio::io::AsyncWriteExt;
    use tokio::sync::mpsc;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::api::request_memory::RequestMemoryBudget;
    use crate::listener::http_server::http_builder;

    /// The shortest gRPC message.
    const MESSAGE: [u8; 5] = [0; 5];

    #[derive(Clone, Copy, PartialEq)]
    enum Frames {
        Merged,
        LeftToH2,
    }

    /// Encodes `requests` requests, each with `messages` messages in separate frames.
    fn burst(requests: u32, messages: usize) -> Vec<u8> {
        // See sections 4.1 and 6 of RFC 9113.
        const DATA: u8 = 0;
        const HEADERS: u8 = 1;
        const SETTINGS: u8 = 4;
        const END_STREAM: u8 = 1;
        const END_HEADERS: u8 = 4;
        const POST_TO_ROOT: [u8; 3] = [0x83, 0x86, 0x84];
        let frame = |kind: u8, flags: u8, stream: u32, content: &[u8]| {
            let length = (content.len() as u32).to_be_bytes();
            [&length[1..], &[kind, flags], &stream.to_be_bytes(), content].concat()
        };

        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(SETTINGS, 0, 0, &[]));
        for stream in (0..requests).map(|number| 2 * number + 1) {
            sent.extend(frame(HEADERS, END_HEADERS, stream, &POST_TO_ROOT));
            sent.extend(frame(DATA, 0, stream, &MESSAGE).repeat(messages));
            sent.extend(frame(DATA, END_STREAM, stream, &[]));
        }
        sent
    }

    /// Sends a burst to a service that waits a second before it reads a body. Returns the number of
    /// messages that the service has received.
    async fn received(frames: Frames, requests: u32, messages: usize) -> usize {
        let sent = burst(requests, messages);
        let (mut client, server) = tokio::io::duplex(sent.len());
        client.write_all(&sent).await.unwrap();

        let budget = RequestMemoryBudget::new(FairBudget::new(64 << 20, 0));
        let caller = Identity { cluster: ClusterId(1), node: NodeId(1), role: Role::Client };
        let merger = FrameMerger::new(UNVERIFIED_WINDOW_BYTES);
        let (body_sizes, mut read_sizes) = mpsc::unbounded_channel();
        let respond = |request: Request<Incoming>| {
            let memory = RequestMemory::take(&budget, caller).unwrap();
            let body = match frames {
                Frames::Merged => merger.merge(request.into_body(), &memory).boxed(),
                Frames::LeftToH2 => request.into_body().boxed(),
            };
            let body_sizes = body_sizes.clone();
            async move {
                sleep(Duration::from_secs(1)).await;
                if let Ok(body) = body.collect().await {
                    body_sizes.send(body.to_bytes().len()).unwrap();
                }
                Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
            }
        };

        let mut http = http_builder(TokioExecutor::new());
        http.http2().initial_connection_window_size(UNVERIFIED_WINDOW_BYTES);
        let stream = TokioIo::new(merger.limit_reads(server));
        let connection = pin!(http.serve_connection(stream, service_fn(respond)));
        let _ = timeout(Duration::from_secs(2), merger.drive(connection)).await;

        std::iter::from_fn(|| read_sizes.try_recv().ok()).sum::<usize>() / MESSAGE.len()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_small_messages_does_not_close_the_connection() {
        for (requests, messages) in [(1, 10_000), (1000, 1), (100, 100)] {
            let sent = requests as usize * messages;
            assert_eq!(received(Frames::Merged, requests, messages).await, sent);

            // If this fails, h2 has changed, and this module may no longer be needed.
            assert!(received(Frames::LeftToH2, requests, messages).await < sent);
        }
    }
}
