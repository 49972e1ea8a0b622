//! Decodes the frames that other members send, and passes the valid ones to the Raft loop.

use std::sync::Weak;

use raft_kv_engine::wire::PeerFrame;
use raft_kv_net::{Access, PeerEvent};
use raft_kv_types::NodeId;
use raft_kv_types::codec::Wire;
use raft_kv_types::log_limit::LogLimit;
use tokio::sync::mpsc;

use crate::member::context::MemberContext;

/// Passes frames of other members to the Raft loop. The reference is weak, because this runs on a
/// thread that ends only after the member.
pub(crate) async fn forward_frames(
    member: Weak<MemberContext>,
    mut events: mpsc::Receiver<PeerEvent>,
) {
    while let Some(event) = events.recv().await {
        let Some(member) = member.upgrade() else { return };
        match event {
            PeerEvent::Frame { from, frame, access } => {
                let bytes = frame.len();
                match PeerFrame::from_bytes(frame) {
                    // A snapshot has a stream of its own, with its files.
                    Ok(PeerFrame::Raft(message)) if message.is_snapshot() => {
                        warn_of_invalid_frame(from, "it is a snapshot message without files");
                    }
                    // A genuine member repeats the request once it has full access.
                    Ok(frame) if frame.is_client_request() && access < Access::Full => {
                        tracing::debug!(%from, "dropped a request from a provisional member");
                    }
                    Ok(frame) => member.runtime.frame(from, frame, bytes).await,
                    Err(error) => warn_of_invalid_frame(from, error.what),
                }
            }
            PeerEvent::Unreachable(id) | PeerEvent::Disconnected(id) => {
                member.runtime.unreachable(id)
            }
            PeerEvent::Connected(id) => tracing::debug!(%id, "connected"),
        }
    }
}

fn warn_of_invalid_frame(from: NodeId, why: &str) {
    static DROPPED: LogLimit = LogLimit::new();
    if let Some(omitted) = DROPPED.admit() {
        tracing::warn!(%from, why, omitted, "dropped an invalid frame");
    }
}
