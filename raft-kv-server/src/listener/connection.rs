//! Serves the connection of an admitted client, and closes it when the listener closes or the
//! client's certificate is no longer trusted.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::Either;
use hyper_util::rt::TokioIo;
use raft_kv::certificates::Identity;
use raft_kv::serving::limits;
use raft_kv::serving::{
    BudgetShare, ClientCertificate, HttpsPeer, LogLimit, REPLACED, UNKNOWN_ROOT,
};
use raft_kv::{NodeId, Role};
use raft_kv_grpc::write_coalescing::{CoalescingStream, InFlight};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;

use super::connection_task::{ConnectionTask, RequestStarter};
use super::context::{ClientSlots, DRAIN_TIMEOUT, ListenerContext, ListenerState};
use super::header_timer::HeaderTimer;
use super::http_server::{CONNECTION_WINDOW, http_builder};
use super::request_router::RequestRouter;
use super::small_frames::FrameMerger;
use super::socket::{Protocols, Stream};
use super::until_removed::UntilRemoved;
use crate::api::connection::Connection;
use crate::api::response_budget::Http1Connection;

/// How often the certificate of an open connection is checked even if the trusted roots have not
/// changed. This is necessary because the system clock can jump.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) type MaybeTls = tokio_util::either::Either<TlsStream<Stream>, Stream>;

/// A client that was admitted.
pub(super) struct Client {
    pub(super) stream: MaybeTls,
    pub(super) protocols: Protocols,
    /// `None` if it has no certificate.
    pub(super) peer: Option<HttpsPeer>,
    pub(super) certificate: ClientCertificate,
    pub(super) slots: ClientSlots,
}

/// Serves one connection until it is closed. The caller must have subscribed to `changed` before
/// the handshake.
pub(super) async fn serve(
    shared: Arc<ListenerContext>,
    client: Client,
    changed: watch::Receiver<u64>,
) {
    let Client { stream, protocols, peer, certificate, slots } = client;
    let _counted = shared.metrics.connected();
    let (window, _window_share) = reserve_window(&shared, certificate.identity());

    // Only the certificates that the cluster has issued belong to nodes.
    let (trust, node) = (shared.trust.clone(), certificate.key().map(|_| certificate.identity()));
    let is_removed = move || node.is_some_and(|node| trust.has_been_removed(&node));
    let stream = UntilRemoved { stream, is_removed };

    let frames = FrameMerger::new(window);
    let in_flight = InFlight::default();
    let stream = CoalescingStream::new(frames.limit_reads(stream), in_flight.clone());

    let started = RequestStarter::default();
    let mut task = ConnectionTask::new(started.clone());
    let mut http = http_builder(started.clone());
    http.http1().timer(HeaderTimer(stream.has_unanswered_data()));
    http.http2().initial_connection_window_size(window).max_concurrent_streams(shared.max_streams);

    let http1 = Arc::new(Http1Connection::new(stream.last_write()));
    let used = Arc::new(AtomicBool::new(false));
    let mut watch = ConnectionWatch {
        shared: &shared,
        peer: peer.as_ref(),
        changed,
        state: shared.state.clone(),
        http1: http1.clone(),
        connected: Instant::now(),
        used: used.clone(),
        close_at: None,
    };

    let router = RequestRouter {
        shared: shared.clone(),
        certificate,
        protocols,
        started,
        in_flight,
        frames: frames.clone(),
        http1,
        used,
        slots,
        open_requests: Arc::default(),
    };
    let current = Connection::new();
    let service =
        hyper::service::service_fn(move |request| current.clone().serve(router.respond(request)));
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));

    loop {
        let change = task.run(pin!(frames.drive(connection.as_mut())), pin!(watch.next())).await;
        match change {
            Either::Left(Ok(())) | Either::Right(ConnectionChange::Close) => return,
            Either::Left(Err(error)) => {
                tracing::debug!(%error, "a client connection failed");
                // If the client's removal made a write fail, this logs and counts the reason.
                watch.check_certificate();
                return;
            }
            Either::Right(ConnectionChange::Drain) => connection.as_mut().graceful_shutdown(),
        }
    }
}

/// Chooses the size of a connection's HTTP/2 receive window, in bytes, and reserves the memory for
/// it. A client can fill the whole window without ever completing a request.
fn reserve_window(
    shared: &ListenerContext,
    caller: Identity,
) -> (u32, Option<BudgetShare<NodeId>>) {
    let share = match caller.role {
        Role::Worker => None,
        Role::Manager | Role::Client => {
            shared.pool.reserve_window(caller.node, CONNECTION_WINDOW as usize)
        }
    };

    let reserved = share.as_ref().and_then(|share| u32::try_from(share.amount()).ok());
    (reserved.unwrap_or(limits::UNVERIFIED_WINDOW_BYTES), share)
}

/// An event that affects an open connection.
enum ConnectionChange {
    /// It is drained: the requests in progress may finish. A later call to
    /// [`ConnectionWatch::next`] reports when it must be closed.
    Drain,
    /// It is closed now.
    Close,
}

/// Decides how long a connection may stay open.
struct ConnectionWatch<'a> {
    shared: &'a ListenerContext,
    peer: Option<&'a HttpsPeer>,
    /// Changes of the trusted certificates.
    changed: watch::Receiver<u64>,
    state: watch::Receiver<ListenerState>,
    http1: Arc<Http1Connection>,
    connected: Instant,
    /// Whether the client has sent a request.
    used: Arc<AtomicBool>,
    /// When the connection will be closed, once it is being drained.
    close_at: Option<tokio::time::Instant>,
}

impl ConnectionWatch<'_> {
    /// Waits until the connection must be drained or closed.
    async fn next(&mut self) -> ConnectionChange {
        loop {
            let recheck = tokio::time::sleep(self.until_recheck());
            tokio::select! {
                _ = self.state.changed() => match *self.state.borrow_and_update() {
                    ListenerState::Open => {}
                    ListenerState::Draining => return ConnectionChange::Drain,
                    ListenerState::Closed => return ConnectionChange::Close,
                },
                _ = self.changed.changed() => {}
                () = recheck => {}
                () = self.http1.aborted() => return ConnectionChange::Close,
                () = sleep_until_some(self.close_at) => return ConnectionChange::Close,
                () = self.shared.slot_is_needed(self.connected), if self.close_at.is_none() => {
                    // Close only unused connections. Their clients can reconnect when they have a
                    // request.
                    if self.used.load(Ordering::Relaxed) {
                        continue;
                    }
                    return self.drain();
                }
            }

            if let Some(change) = self.check_certificate() {
                return change;
            }
        }
    }

    /// The time until the client's certificate could become invalid even if the trusted roots do
    /// not change.
    fn until_recheck(&self) -> Duration {
        let Some(peer) = self.peer else { return RECHECK_INTERVAL };
        let left = self.shared.trust.check_again_at(peer).duration_since(SystemTime::now());
        left.unwrap_or_default().clamp(Duration::from_secs(1), RECHECK_INTERVAL)
    }

    /// Returns what happens to the connection if its certificate is no longer trusted.
    fn check_certificate(&mut self) -> Option<ConnectionChange> {
        static CLOSED: LogLimit = LogLimit::new();
        let fault = self.shared.trust.still_admits(self.peer?, SystemTime::now()).err()?;

        let is_ending = self.close_at.is_some();
        if !is_ending {
            self.shared.metrics.connection_closed(fault.reason);
            if let Some(omitted) = CLOSED.admit() {
                let reason = fault.reason;
                tracing::warn!(reason, why = %fault, omitted, "closed a client connection");
            }
        }

        // The client can reconnect with a renewed certificate, so requests in progress may finish.
        let may_finish = [UNKNOWN_ROOT, REPLACED].contains(&fault.reason);
        if !may_finish {
            return Some(ConnectionChange::Close);
        }
        if is_ending { None } else { Some(self.drain()) }
    }

    /// Gives the requests in progress a moment before the connection is closed.
    fn drain(&mut self) -> ConnectionChange {
        self.close_at = Some(tokio::time::Instant::now() + DRAIN_TIMEOUT);
        ConnectionChange::Drain
    }
}

/// Waits until `time`, or forever if there is none.
async fn sleep_until_some(time: Option<tokio::time::Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
