//! Lists the requests of the member port, and sends a flood of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use raft_kv::{Error, NodeId};
use raft_kv_formats::messages::Request;
use raft_kv_formats::messages::policy::{Effect, ServedBy};
use raft_kv_formats::messages::sample_requests::sample_requests;
use raft_kv_net::{ConnectionPurpose, MemberConnection};
use raft_kv_types::codec::Wire;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::callers::{Caller, Callers};
use super::traffic::{KEY, Manner, RECONNECT_PAUSE};

/// The number of requests that a connection keeps open, if the member allows that many.
const OPEN_REQUESTS: usize = 2000;
/// How long a connection with cancelled requests stays open.
const CANCELLED_CONNECTION_TIME: Duration = Duration::from_millis(30);

/// A request on the member port from one caller. Workers cannot connect to this port.
#[derive(Clone)]
pub struct QuicCall {
    pub name: String,
    pub caller: Arc<Caller>,
    request: Bytes,
}

/// Returns the requests whose names are selected, each with the caller that sends it.
pub fn list(callers: &Callers, is_selected: impl Fn(&str) -> bool) -> Vec<QuicCall> {
    let unknown_node = NodeId(1);
    let calls = sample_requests(unknown_node, KEY).into_iter().map(|request| {
        let policy = request.policy();
        let caller = match (policy.served_by, policy.effect) {
            (ServedBy::JoinConnection, _) => &callers.stranger,
            (_, Effect::Read) => &callers.administrator,
            // With an administrator's rights, these would rotate the root or lock the members.
            _ => &callers.client,
        };

        let name = name_of(&request);
        QuicCall { name, caller: caller.clone(), request: request.to_bytes() }
    });
    calls.filter(|call| is_selected(&call.name)).collect()
}

/// Returns a name such as `quic/Range` or `quic/Trust/Renew`.
fn name_of(request: &Request) -> String {
    let debug = format!("{request:?}");
    let words = debug.split(|letter: char| !letter.is_alphabetic());
    let has_kinds = matches!(request, Request::Trust(_) | Request::AuthQuery(_));
    format!("quic/{}", Vec::from_iter(words.take(if has_kinds { 2 } else { 1 })).join("/"))
}

/// Starts a flood, which continues until its tasks are aborted.
pub fn start(call: &QuicCall, manner: Manner) -> JoinSet<()> {
    let mut senders = JoinSet::new();
    for _ in 0..call.caller.connections() {
        let call = call.clone();
        senders.spawn(async move {
            loop {
                // The member may close or refuse any connection.
                if send_flood(&call, manner).await.is_err() {
                    sleep(RECONNECT_PAUSE).await;
                }
            }
        });
    }
    senders
}

/// Sends requests on one connection, until either side closes it.
async fn send_flood(
    QuicCall { caller, request, .. }: &QuicCall,
    manner: Manner,
) -> Result<(), Error> {
    let endpoints = std::slice::from_ref(&caller.quic_addr);
    let connection = match &caller.credentials {
        Some(own) => MemberConnection::connect(endpoints, own, ConnectionPurpose::Client).await?,
        None => MemberConnection::unverified(&caller.quic_addr).await?,
    };
    let send = async || {
        let mut responses = connection.open_stream(request.clone()).await?;
        responses.finish();
        Ok::<_, Error>(responses)
    };

    match manner {
        Manner::Completed => {
            let complete = |()| async {
                let mut responses = send().await?;
                while let Ok(Some(_)) = responses.next().await {}
                Ok(())
            };
            let endless = stream::repeat_with(|| Ok::<_, Error>(()));
            endless.try_for_each_concurrent(OPEN_REQUESTS, complete).await
        }
        Manner::Cancelled => {
            // Closing the connection is the most thorough way to cancel its requests. Give them time
            // to arrive first.
            let requests = async {
                loop {
                    drop(send().await?);
                    tokio::task::yield_now().await;
                }
            };
            timeout(CANCELLED_CONNECTION_TIME, requests).await.unwrap_or(Ok(()))
        }
        Manner::Unread | Manner::UnreadSocket => {
            let mut unread = Vec::new();
            for _ in 0..OPEN_REQUESTS {
                unread.push(send().await?);
            }
            std::future::pending().await
        }
    }
}
