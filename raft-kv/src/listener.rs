//! Serves QUIC connections from other members, clients and joining nodes. Each connection and each
//! request has its own task, so none of them can block the Raft loop.

use std::net::IpAddr;
use std::sync::Arc;

use raft_kv_formats::messages::policy::Effect;
use raft_kv_formats::messages::{OperatorChange, Request, Response, ServiceResult};
use raft_kv_net::{
    AcceptedConnection, ClientConn, Endpoint, JoinConn, PeerNet, PeerProver, RequestStream,
};
use raft_kv_pki::TlsSessionId;
use raft_kv_store::{Command, count_parts};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{AuthRejection, Error, Rejection};
use raft_kv_types::{CaRequest, Caller, WatchBatch, WatchRequest};

use crate::ca::enroll::Port;
use crate::client::{LocalMember, WeakService};
use crate::internal_limits::{
    DEFAULT_REQUEST_TIMEOUT, MAX_ITEM_PARTS, REQUEST_ITEM_BYTES, RESERVED_CHANGE_BYTES,
    UNCOUNTED_RESPONSE_BYTES, WATCH_BATCH_BYTES,
};
use crate::member::network::receive_snapshot::receive_snapshot;
use crate::member::requests_in_progress::{InProgress, RequestsInProgress};
use crate::orchestration::operator_changes;
use crate::requests::access::origin::{RequestOrigin, Reservation, stranger};
use crate::requests::connection::{caller, encode_response, finish, origin, send_response, sender};
use crate::requests::context::Service;
use crate::requests::handlers::backup;
use crate::requests::handlers::join::{
    RequestedMember, join, join_as_peer, rejoin, rejoin_with_token,
};
use crate::requests::handlers::peers::prove_to_peer;
use crate::requests::handlers::renewals::{follow, renew};

/// Accepts connections until the endpoint is closed.
#[expect(
    clippy::disallowed_methods,
    reason = "each task serves one connection, and a failure closes it"
)]
pub(crate) async fn accept(
    service: Arc<Service>,
    endpoint: Endpoint,
    peers: PeerNet,
    served: RequestsInProgress,
) {
    while let Some(accepted) = endpoint.accept().await {
        let service = service.clone();
        match accepted {
            AcceptedConnection::Peer(connection) => peers.receive(connection),
            AcceptedConnection::Bulk(connection) => {
                drop(tokio::spawn(receive_snapshot(service.member.clone(), connection)))
            }
            AcceptedConnection::Client(connection) => {
                drop(tokio::spawn(serve_client(service, connection, served.clone())))
            }
            AcceptedConnection::Join(connection) => {
                drop(tokio::spawn(serve_joiner(service, connection)))
            }
        }
    }
}

async fn serve_client(service: Arc<Service>, connection: ClientConn, served: RequestsInProgress) {
    while let Some(stream) = connection.next_stream().await {
        #[expect(
            clippy::disallowed_methods,
            reason = "the task serves one request, and a failure ends its stream"
        )]
        tokio::spawn(serve_request(service.clone(), stream, served.begin()));
    }
}

async fn serve_request(service: Arc<Service>, mut stream: RequestStream, served: InProgress) {
    let Some(call) = receive_request(&service, &mut stream).await else { return };

    if call.as_ref().is_ok_and(|call| call.policy().effect != Effect::Read) {
        stream.respond_despite_removal();
    }

    // Keeps the connection of a rejoining member open until it has the response.
    let mut rejoining = None;

    // A shutdown does not wait for a stream, because the stream can last forever.
    let answered = match call {
        Ok(Request::Watch { request, with_authors }) => {
            drop(served);
            return serve_watch(&service, stream, request, with_authors).await;
        }
        Ok(Request::Trust(CaRequest::Watch)) => {
            drop(served);
            return follow(&service, stream).await;
        }
        Ok(ref call @ Request::Trust(CaRequest::Renew { ref request })) => {
            let renewed = renew(&service.ca, stream.certificate.as_ref(), request);
            service.audit.record(&sender(&service, &stream), call, renewed).await
        }
        Ok(Request::Backup { key_created }) => {
            drop(served);
            return backup::serve(&service, stream, key_created).await;
        }
        // A rejoining member proves its old ID with its certificate, so this request needs the
        // connection.
        Ok(ref call @ Request::Rejoin { ref request, ref name, ref addr, ref client_url }) => {
            let requested = RequestedMember {
                name: name.clone(),
                addr: addr.clone(),
                client_url: client_url.clone(),
            };
            let rejoined = async {
                let timeout = service.member.runtime.request_timeout();
                service.access.admit(&origin(&service, &stream)?, call, timeout).await?;
                rejoin(&service, &stream, request.clone(), requested, &mut rejoining).await
            };
            service.audit.record(&sender(&service, &stream), call, rejoined).await
        }
        Ok(Request::Orchestrate(change)) => Box::pin(orchestrate(&service, &stream, change)).await,
        Ok(call) => {
            if respond(&service, &mut stream, call).await.is_ok() {
                finish(&mut stream).await;
            }
            return;
        }
        Err(error) => Err(error),
    };

    send_response(&mut stream, answered).await;
}

/// Reads the request from a stream. Returns `None` if the stream is closed without one.
async fn receive_request(
    service: &Service,
    stream: &mut RequestStream,
) -> Option<Result<Request, Error>> {
    let frame = stream.recv().await.transpose()?;
    let checked = async {
        let frame = frame?;
        let frame_bytes = frame.len();
        let call = Request::from_bytes(frame)
            .map_err(|error| Rejection::Malformed { what: error.what.into() })?;

        match &call {
            Request::ReadTxn(txn) | Request::Command { command: Command::Txn(txn), .. } => {
                raft_kv_store::validate_txn_within(txn, crate::limits::MAX_TXN_OPS)?;
                // Decoded operations take much more memory than encoded operations. The charge is
                // capped, so that the largest transaction still fits into one caller's share.
                let max_charge = service.pool.sizes.requests / MAX_ITEM_PARTS;
                stream.charge(
                    frame_bytes + (count_parts(txn) * REQUEST_ITEM_BYTES).min(max_charge),
                )?;
            }
            // Even a short request can read and return a large spec.
            Request::Orchestrate(_) => stream.charge(frame_bytes + RESERVED_CHANGE_BYTES)?,
            Request::Watch { with_authors: true, .. } => {
                // Such a watch cannot put a batch back while it waits for memory to send it.
                stream.charge(frame_bytes + WATCH_BATCH_BYTES)?;
                stream.keep_open()?;
            }
            Request::Watch { .. } | Request::Trust(CaRequest::Watch) | Request::Backup { .. } => {
                stream.keep_open()?;
            }
            _ => {}
        }

        // The port is open during the replay, because members need it to find a quorum.
        if service.member.check_replayed().is_err() && call.policy().waits_for_replay {
            service.member.replayed().await?;
        }
        Ok(call)
    };
    Some(checked.await)
}

/// Serves a request with a single response, and sends that response.
async fn respond(
    service: &Service,
    stream: &mut RequestStream,
    call: Request,
) -> Result<(), Error> {
    let is_read = call.policy().effect == Effect::Read;
    let repeatable_call = is_read.then(|| call.clone());
    let reservation = (!is_read).then(Arc::default);

    let frame =
        encode_response(stream, carry_out(service, stream, call, reservation.clone()).await);

    // A write cannot be repeated, so its response keeps `reservation` while it waits for memory.
    let bytes = frame.len();
    let needs_memory = bytes > UNCOUNTED_RESPONSE_BYTES;
    let (true, Some(call)) = (needs_memory, repeatable_call) else {
        return stream.send_last(frame).await;
    };
    if let Some(turn) = stream.try_reserve(bytes) {
        return stream.send_reserved(frame, turn).await;
    }

    // A read can be repeated, so it releases its response while it waits, and then runs again.
    drop(frame);
    let turn = stream.reserve(bytes).await?;
    let frame = encode_response(stream, Box::pin(carry_out(service, stream, call, None)).await);
    stream.send_reserved(frame, turn).await
}

/// Serves a request that has a single response, in the same way as for a client in this process.
async fn carry_out(
    service: &Service,
    stream: &RequestStream,
    call: Request,
    reservation: Option<Reservation>,
) -> ServiceResult {
    let current_origin = || -> Result<_, Error> {
        Ok(RequestOrigin { reservation: reservation.clone(), ..origin(service, stream)? })
    };
    let origin = current_origin()?;

    let timeout = service.member.runtime.request_timeout();
    let repeat = matches!(origin.caller, Caller::User { .. }).then(|| call.clone());
    match (service.call_as(&origin, call, timeout).await, repeat) {
        // Users or roles have changed in the meantime, so look up the certificate's user again.
        (Err(Error::Rejected(Rejection::Auth(AuthRejection::OldRevision))), Some(call)) => {
            Box::pin(service.call_as(&current_origin()?, call, timeout)).await
        }
        (answered, _) => answered,
    }
}

async fn orchestrate(
    service: &Arc<Service>,
    stream: &RequestStream,
    change: OperatorChange,
) -> ServiceResult {
    let local = LocalMember::new(WeakService::new(service)).with_origin(origin(service, stream)?);
    let changed = operator_changes::serve(&local, change).await?;
    Ok((service.member.current_header()?, Response::Orchestrated(changed.map(Box::new))))
}

async fn serve_watch(
    service: &Arc<Service>,
    mut stream: RequestStream,
    request: WatchRequest,
    with_authors: bool,
) {
    let mut changes = service.member.runtime.auth_changes();
    let range = request.range.clone();
    changes.mark_unchanged();

    let begun = async {
        let origin = origin(service, &stream)?;
        // Read the header before the watch starts. Continuing after its revision then misses no
        // event.
        let header = service.member.current_header()?;
        let timeout = service.member.runtime.request_timeout();
        Ok((header, service.watch_as(&origin, request, with_authors, timeout).await?))
    };
    let (header, mut watch) = match begun.await {
        Ok(begun) => begun,
        Err(error) => return send_response(&mut stream, Err(error)).await,
    };

    let created: ServiceResult = Ok((header, Response::Done));
    if stream.send(created.to_bytes()).await.is_err() {
        return;
    }

    let stopped = stream.stopped();
    let lagging = service.member.freshness.lagging();
    tokio::pin!(stopped, lagging);
    // The memory for a batch that was put back.
    let mut reserved = None;

    loop {
        // A change to users or roles may have revoked the permission, or deleted the user that the
        // certificate was issued for.
        let may_watch = || service.access.may_watch(&caller(service, &stream)?, &range);
        let batch = tokio::select! {
            biased;
            Ok(()) = changes.changed() => match may_watch() {
                Ok(()) => continue,
                Err(error) => Err(error),
            },
            () = &mut stopped => return,
            error = &mut lagging => Err(error),
            batch = watch.next() => batch,
        };

        let is_compacted =
            matches!(&batch, Ok(next) if matches!(next.batch, WatchBatch::Compacted(_)));
        let answered: ServiceResult = match batch {
            Ok(batch) => {
                service.member.current_header().map(|header| (header, Response::Watch(batch)))
            }
            Err(error) => Err(error),
        };
        if is_compacted || answered.is_err() {
            return send_response(&mut stream, answered).await;
        }

        let frame = answered.to_bytes();
        drop(answered);
        let bytes = frame.len();
        let sent = match reserved.take().or_else(|| stream.try_reserve(bytes)) {
            Some(turn) => stream.send_reserved(frame, turn).await,
            None if bytes > UNCOUNTED_RESPONSE_BYTES && watch.put_back() => {
                // The batch is read again after the wait, and may have grown by then.
                drop(frame);
                let Ok(turn) = stream.reserve(bytes.max(WATCH_BATCH_BYTES)).await else { return };
                reserved = Some(turn);
                continue;
            }
            None => stream.send(frame).await,
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn serve_joiner(service: Arc<Service>, connection: JoinConn) {
    let from = connection.remote_addr().ip();
    let session = connection.session_id();
    let origin = stranger(connection.remote_addr());
    let mut joiner = Joiner::default();

    while let Some(mut stream) = connection.next_stream().await {
        let answered = match stream.recv().await {
            Ok(Some(frame)) => match Request::from_bytes(frame) {
                Ok(call) => {
                    let served =
                        serve_join_request(&service, from, &session, &mut joiner, call.clone());
                    service.audit.record(&origin, &call, served).await
                }
                Err(error) => {
                    service.ca.record_malformed_request(from);
                    Err(Rejection::Malformed { what: error.what.into() }.into())
                }
            },
            Ok(None) => continue,
            Err(error) => Err(error),
        };
        send_response(&mut stream, answered).await;
    }
}

/// The claims and proofs that a joining node has presented on its connection.
#[derive(Default)]
struct Joiner {
    /// The node is in the list of members that bootstrap the cluster.
    is_listed: bool,
    /// The node has no token, and has presented a valid proof as a peer.
    is_peer: bool,
}

/// Handles a request from a node that has no certificate from this cluster.
async fn serve_join_request(
    service: &Arc<Service>,
    from: IpAddr,
    session: &TlsSessionId,
    Joiner { is_listed, is_peer }: &mut Joiner,
    call: Request,
) -> ServiceResult {
    // A node that uses a join token or `--no-create` does not say whether it is listed, so also
    // check its address.
    *is_listed |=
        matches!(&call, Request::Join(join) if service.listed_members.contains(&join.addr));
    if matches!(call, Request::Join(_) | Request::Enroll(_)) && !*is_listed {
        // Only listed members count as voters of a new cluster. Use the default timeout, because
        // the node does not know the election timeout, and must learn the reason before it gives
        // up.
        service.member.wait_for_voters(DEFAULT_REQUEST_TIMEOUT).await?;
    }

    match call {
        Request::Join(request) if *is_peer => join_as_peer(service, from, session, request).await,
        Request::Join(request) => join(service, from, session, request).await,
        Request::Enroll(request) => {
            let accepted =
                service.ca.accept_enrollment(Port::Member, from, session, request).await?;
            service.ca.response(service.ca.enroll(accepted).await?)
        }
        Request::Readmit(request) => {
            service.ca.response(service.ca.readmit(Port::Member, from, request).await?)
        }
        Request::RejoinWithToken { proof, name, addr, client_url } => {
            let requested = RequestedMember { name, addr, client_url };
            rejoin_with_token(service, from, proof, requested).await
        }
        Request::FindCluster { proof, new_member } => {
            let has_token = !PeerProver::is_from_peer(session, &proof);
            let response = if has_token {
                service.ca.prove_token(from, session, &proof).await?
            } else {
                prove_to_peer(&service.ca, service.peers.as_ref(), from, *session, proof).await?
            };

            // This point is reached only if the proof was accepted.
            *is_peer = !has_token;
            *is_listed = new_member.is_some();
            Ok((service.member.current_header()?, response))
        }
        _ => Err(Rejection::NotAllowed { role: "missing".into() }.into()),
    }
}
