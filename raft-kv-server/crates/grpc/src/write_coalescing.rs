//! Combines responses that are ready at the same time into one write.
//!
//! Each response wakes its connection's task. Without this module, the task would write that
//! response immediately and be woken again for the next, which costs a system call and a packet
//! each. Instead, the task first yields to other runnable tasks, and to the requests that it serves
//! itself (see `connection_task` in the server). It yields only while other requests are in
//! progress on its connection, and only as long as doing so produces more responses.
//!
//! The h2 crate copies small frames into one buffer, which becomes one write, whereas a larger
//! frame is written separately. The threshold is 1 KiB for streams without vectored writes, but
//! only 256 bytes for streams with them, so most responses with a value would be separate writes.
//! h2 asks whether a stream supports vectored writes only once, at the start. This stream answers
//! `false` to that first call, so that h2 uses the higher threshold, and answers truthfully
//! afterwards.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A write of at least this many bytes is sent without waiting for more.
const LARGE_WRITE_BYTES: usize = 16 * 1024;
/// Maximum number of writes without yielding, on a connection where yielding brings no further
/// responses.
const MAX_WRITES_UNTIL_YIELD: u32 = 63;

/// A counter of the requests in progress on a connection. Each request holds a clone, and so does
/// the task that creates the requests.
pub type InFlight = Arc<()>;

/// When the other side of a connection last accepted data.
pub type LastWrite = Arc<Mutex<Instant>>;

/// Whether the other side of a connection has sent data since it last received any.
pub type HasUnansweredData = Arc<AtomicBool>;

/// A stream that yields once before the first write after a flush.
#[derive(Debug)]
pub struct CoalescingStream<S> {
    stream: S,
    in_flight: InFlight,
    state: WriteState,
    /// The number of writes until the stream yields again.
    writes_until_yield: u32,
    /// The value from which `writes_until_yield` last started to count down.
    last_writes_until_yield: u32,
    /// Whether the caller has already queried the support of vectored writes.
    vectored_checked: Cell<bool>,
    last_write: LastWrite,
    has_unanswered_data: HasUnansweredData,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteState {
    /// Nothing was written since the last flush.
    Flushed,
    /// The stream has yielded, with this many bytes to write.
    Yielded(usize),
    Writing,
}

impl<S> CoalescingStream<S> {
    /// Wraps `stream`. `in_flight` counts its requests. A client has none, so its writes are never
    /// delayed.
    pub fn new(stream: S, in_flight: InFlight) -> Self {
        Self {
            stream,
            in_flight,
            state: WriteState::Flushed,
            writes_until_yield: 0,
            last_writes_until_yield: 0,
            vectored_checked: Cell::new(false),
            last_write: Arc::new(Mutex::new(Instant::now())),
            has_unanswered_data: Arc::default(),
        }
    }

    /// When the other side last accepted data. The value is updated with each write.
    pub fn last_write(&self) -> LastWrite {
        self.last_write.clone()
    }

    /// Whether a request has begun to arrive. The value is updated with each read and write.
    pub fn has_unanswered_data(&self) -> HasUnansweredData {
        self.has_unanswered_data.clone()
    }

    fn note(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            *self.last_write.lock() = Instant::now();
            self.has_unanswered_data.store(false, Ordering::Relaxed);
        }
        written
    }

    /// Whether another response may be ready soon. This stream and the task that creates the
    /// requests hold a clone each.
    fn has_other_requests(&self) -> bool {
        Arc::strong_count(&self.in_flight) > 2
    }

    fn yield_once(&mut self, bytes: usize, context: &Context<'_>) -> Poll<()> {
        match self.state {
            WriteState::Writing => {}
            WriteState::Flushed if !self.has_other_requests() || bytes >= LARGE_WRITE_BYTES => {}
            WriteState::Flushed if self.writes_until_yield > 0 => self.writes_until_yield -= 1,
            WriteState::Flushed => {
                self.state = WriteState::Yielded(bytes);
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            WriteState::Yielded(before) => {
                let has_more_data = bytes > before;
                self.last_writes_until_yield = if has_more_data {
                    0
                } else {
                    (self.last_writes_until_yield * 2 + 1).min(MAX_WRITES_UNTIL_YIELD)
                };
                self.writes_until_yield = self.last_writes_until_yield;
            }
        }

        self.state = WriteState::Writing;
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        self.has_unanswered_data.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.yield_once(bytes.len(), context));
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.yield_once(parts.iter().map(|part| part.len()).sum(), context));
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.note(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.vectored_checked.replace(true) && self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.state = WriteState::Flushed;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::poll_fn;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use http::{Request, Response};
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::{DuplexStream, Join, ReadHalf, Sink, WriteHalf};
    use tokio::sync::Barrier;

    use super::*;

    const TOGETHER: usize = 30;

    /// Records the size of each write.
    struct WriteRecorder<W> {
        writer: W,
        sizes: Arc<Mutex<Vec<usize>>>,
    }

    impl<W> WriteRecorder<W> {
        fn new(writer: W) -> Self {
            Self { writer, sizes: Arc::default() }
        }
    }

    impl<W: AsyncWrite + Unpin> AsyncWrite for WriteRecorder<W> {
        fn poll_write(
            self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(context, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            parts: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            self.sizes.lock().push(parts.iter().map(|part| part.len()).sum());
            Pin::new(&mut self.writer).poll_write_vectored(context, parts)
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.writer).poll_flush(context)
        }

        fn poll_shutdown(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.writer).poll_shutdown(context)
        }
    }

    /// A connection to a client whose writes are recorded.
    type RecordedStream = Join<ReadHalf<DuplexStream>, WriteRecorder<WriteHalf<DuplexStream>>>;

    /// Writes `bytes` and flushes, as HTTP/2 does. Each time the stream yields, `comes` more bytes
    /// are ready. Returns how often it yielded.
    async fn write(
        stream: &mut CoalescingStream<WriteRecorder<Sink>>,
        bytes: usize,
        comes: usize,
    ) -> usize {
        let mut waited = 0;
        poll_fn(|context| {
            let all = vec![0; bytes + comes * waited];
            let written = Pin::new(&mut *stream).poll_write(context, &all);
            waited += usize::from(written.is_pending());
            written
        })
        .await
        .unwrap();
        poll_fn(|context| Pin::new(&mut *stream).poll_flush(context)).await.unwrap();
        waited
    }

    /// A connection with this many requests in progress.
    fn connection(requests: usize) -> (CoalescingStream<WriteRecorder<Sink>>, Vec<InFlight>) {
        let in_flight = InFlight::default();
        (
            CoalescingStream::new(WriteRecorder::new(tokio::io::sink()), in_flight.clone()),
            vec![in_flight; requests + 1],
        )
    }

    #[tokio::test]
    async fn simultaneous_responses_are_one_write() {
        let (mut stream, _requests) = connection(1);
        for _ in 0..100 {
            assert_eq!(write(&mut stream, 10, 50).await, 1);
        }
        assert_eq!(*stream.stream.sizes.lock(), [60; 100]);
    }

    #[tokio::test]
    async fn lone_and_large_writes_are_not_delayed() {
        let (mut stream, mut requests) = connection(1);
        assert_eq!(write(&mut stream, LARGE_WRITE_BYTES, 50).await, 0);
        let mut waited = 0;
        for _ in 0..1000 {
            waited += write(&mut stream, 10, 0).await;
        }
        assert!((10..30).contains(&waited), "{waited}");
        // When responses become ready together again, this is noticed after a limited number of
        // writes.
        for _ in 0..=MAX_WRITES_UNTIL_YIELD {
            write(&mut stream, 10, 50).await;
        }
        assert_eq!(write(&mut stream, 10, 50).await, 1);
        requests.pop();
        assert_eq!(write(&mut stream, 10, 50).await, 0);
    }

    /// The number of writes for simultaneous responses of `bytes` each, over the stream that `over`
    /// creates.
    async fn writes<S>(bytes: usize, over: impl Fn(RecordedStream) -> S) -> usize
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (near, far) = tokio::io::duplex(1 << 20);
        let (reader, writer) = tokio::io::split(far);
        let (recorder, ready) = (WriteRecorder::new(writer), Arc::new(Barrier::new(TOGETHER)));
        let sizes = recorder.sizes.clone();

        let service = service_fn(move |_: Request<Incoming>| {
            let ready = ready.clone();
            async move {
                ready.wait().await;
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(vec![7; bytes]))))
            }
        });

        let stream = TokioIo::new(over(tokio::io::join(reader, recorder)));
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(async move { server.serve_connection(stream, service).await });

        let client =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near));
        let (client, connection) = client.await.unwrap();
        tokio::spawn(connection);

        let responses = (0..TOGETHER).map(|_| {
            let mut client = client.clone();
            async move {
                let request = Request::new(Full::new(Bytes::new()));
                let response = client.send_request(request).await.unwrap();
                assert_eq!(response.into_body().collect().await.unwrap().to_bytes().len(), bytes);
            }
        });
        join_all(responses).await;
        sizes.lock().len()
    }

    #[tokio::test]
    async fn small_responses_need_few_writes() {
        let alone = |stream| CoalescingStream::new(stream, InFlight::default());
        let few = writes(300, alone).await;
        assert!(few <= TOGETHER / 3, "{few} writes");
        let many = writes(300, |stream| stream).await;
        assert!(
            many >= TOGETHER,
            "{many} writes: h2 combines them by itself, so this module is not needed"
        );
        // Long responses are unaffected: one write each, together with the frames before them.
        let long = writes(10_000, alone).await;
        assert!(long <= TOGETHER + 10, "{long} writes");
    }
}
