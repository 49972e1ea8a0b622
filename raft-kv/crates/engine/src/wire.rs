//! Frames between members: Raft's messages, and requests forwarded to the leader.
//!
//! Every frame comes from a verified member. Everything else that it claims is checked where it is
//! used. Tags are part of the protocol between versions and never change their meaning.

use raft_kv_consensus::raft::{MessagePriority, PeerMessage, ReadContext};
use raft_kv_store::Proposal;
use raft_kv_types::error::Error;
use raft_kv_types::{
    ClusterVersion, ConfProposal, ConfState, Incarnation, Index, LeaseId, LeaseStatus, NodeId,
    RequestId, StaleDirectory, Term, wire_enum,
};

use crate::disk::DiskReport;
use crate::health::Health;
use crate::lease_handover::LeaseTimes;

/// A frame from one member to another.
#[derive(Clone, Debug)]
pub enum PeerFrame {
    /// A Raft message.
    Raft(PeerMessage),
    /// Requests from the sender's clients, to be proposed in `term` or never. Once the sender has
    /// applied an entry of a newer term, it therefore knows that none of them can still be
    /// proposed.
    Forward {
        /// The term in which the receiver leads.
        term: Term,
        /// The requests, all with the sender as their origin.
        proposals: Vec<Proposal>,
    },
    /// A membership change requested by a client of the sender, under the same rule.
    ForwardConf {
        /// The term in which the receiver leads.
        term: Term,
        /// The change, with the sender as its origin.
        proposal: ConfProposal,
    },
    /// Forwarded requests that were not proposed.
    Declined {
        /// Their IDs.
        requests: Vec<RequestId>,
        /// The reason.
        why: Error,
    },
    /// Asks the leader which index a linearizable read has to wait for.
    ReadIndex {
        /// A context that was never used before.
        context: ReadContext,
    },
    /// The response to `ReadIndex`. The index is `None` if the receiver must ask again.
    ReadConfirmed {
        /// The context of the request.
        context: ReadContext,
        /// Reads may be served once this index is applied.
        index: Option<Index>,
    },
    /// Renews a lease, or asks for its remaining time.
    LeaseCall {
        /// The ID of the request.
        request: RequestId,
        /// The lease.
        id: LeaseId,
        /// Whether to renew the lease.
        renew: bool,
    },
    /// The response to `LeaseCall`.
    LeaseReply {
        /// The ID of the request.
        request: RequestId,
        /// The lease and its remaining time.
        result: Result<LeaseStatus, Error>,
    },
    /// Asks the leader to transfer leadership.
    Transfer {
        /// The new leader. If absent, the most caught-up voter.
        to: Option<NodeId>,
    },
    /// A member that has started announces its incarnation, and asks whether its data directory is
    /// the newest one known.
    AnnounceIncarnation {
        /// The sender's incarnation.
        incarnation: Incarnation,
        /// The sender's term and last log entry, while it has made no promise in this incarnation.
        end: Option<(Term, Index)>,
    },
    /// The response to `AnnounceIncarnation`.
    IncarnationReply {
        /// The incarnation that was announced.
        incarnation: Incarnation,
        /// Evidence that the receiver's data directory is an old copy.
        stale: Option<StaleDirectory>,
        /// Whether the sender is a leader that has applied everything before its term.
        leads: bool,
        /// The configuration that the sender has applied. The receiver may have missed changes, and
        /// must not wait for a member that is no longer a voter.
        conf: ConfState,
        /// The index up to which the sender has applied the log.
        applied: Index,
    },
    /// The sender's last promise, for the others to remember: see [`StaleDirectory::Promised`].
    LastPromise {
        /// The term of the promise.
        term: Term,
        /// The last entry that the sender has acknowledged to its leader, or has on disk as leader.
        index: Index,
    },
    /// Asks the leader to close the sender's requests up to a number, so that any which have not
    /// been proposed yet never will be. Some may have been lost on the way.
    CloseRequests {
        /// The term in which the receiver leads.
        term: Term,
        /// The sender's incarnation.
        boot: u64,
        /// The highest number to close.
        up_to: u64,
    },
    /// The response to `CloseRequests`. All closed requests that were proposed are in the log at or
    /// before `index`.
    RequestsClosed {
        /// The term of the request.
        term: Term,
        /// The incarnation of the request.
        boot: u64,
        /// The highest closed number.
        up_to: u64,
        /// The last index of the leader's log.
        index: Index,
    },
    /// The sender's build supports a higher version than the cluster's. A build without cluster
    /// versions ignores this frame.
    SupportedVersion {
        /// The sender's incarnation.
        incarnation: Incarnation,
        /// The highest version that the build supports.
        version: ClusterVersion,
    },
    /// Tells the leader how well the sender keeps up.
    Health(Health),
    /// The remaining lease times, which a leader sends to its successor after a handover.
    LeaseTimes(LeaseTimes),
    /// How much room the sender's disk has.
    Disk(DiskReport),
}
wire_enum!(PeerFrame {
    1 => Raft(message),
    2 => Forward { term, proposals },
    3 => ForwardConf { term, proposal },
    4 => Declined { requests, why },
    5 => ReadIndex { context },
    6 => ReadConfirmed { context, index },
    7 => LeaseCall { request, id, renew },
    8 => LeaseReply { request, result },
    9 => Transfer { to },
    10 => AnnounceIncarnation { incarnation, end },
    11 => IncarnationReply { incarnation, stale, leads, conf, applied },
    12 => LastPromise { term, index },
    13 => CloseRequests { term, boot, up_to },
    14 => RequestsClosed { term, boot, up_to, index },
    15 => SupportedVersion { incarnation, version },
    16 => Health(health),
    17 => LeaseTimes(times),
    18 => Disk(report),
});

impl PeerFrame {
    /// Whether the frame must not wait behind bulk data: everything except entries, forwarded
    /// requests and the times of leases.
    pub fn urgent(&self) -> bool {
        match self {
            Self::Raft(message) => message.priority() == MessagePriority::Urgent,
            // `CloseRequests` must arrive after the requests that it closes, which may still be on
            // the way.
            Self::Forward { .. } | Self::ForwardConf { .. } | Self::CloseRequests { .. } => false,
            Self::LeaseTimes(_) => false,
            _ => true,
        }
    }

    /// Whether the frame asks the receiver to serve a client of the sender. All other frames serve
    /// replication, or respond to a request of the receiver.
    pub fn is_client_request(&self) -> bool {
        match self {
            Self::Forward { .. }
            | Self::ForwardConf { .. }
            | Self::CloseRequests { .. }
            | Self::ReadIndex { .. }
            | Self::LeaseCall { .. }
            | Self::Transfer { .. } => true,
            Self::Raft(_)
            | Self::Declined { .. }
            | Self::ReadConfirmed { .. }
            | Self::LeaseReply { .. }
            | Self::RequestsClosed { .. }
            | Self::AnnounceIncarnation { .. }
            | Self::IncarnationReply { .. }
            | Self::LastPromise { .. }
            | Self::SupportedVersion { .. }
            | Self::Health(_)
            | Self::Disk(_)
            | Self::LeaseTimes(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use raft_kv_store::Command;
    use raft_kv_types::codec::Wire;
    use raft_kv_types::error::{NotDone, Rejection, Unknown};
    use raft_kv_types::{ConfChange, IdempotencyKey, MemberRecord, PutRequest, SnapshotMeta};

    use super::*;

    fn heard(stale: Option<StaleDirectory>, leads: bool) -> PeerFrame {
        let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], ..ConfState::default() };
        PeerFrame::IncarnationReply {
            incarnation: Incarnation::default(),
            stale,
            leads,
            conf,
            applied: 7,
        }
    }

    fn every_frame() -> Vec<PeerFrame> {
        let (one, two) = (NodeId(1), NodeId(2));
        let request = RequestId { member: one, boot: 2, seq: u64::MAX };
        let put = PutRequest {
            key: "k".into(),
            value: "v".into(),
            lease: 3,
            prev_kv: true,
            ..Default::default()
        };
        let idempotency_key = Some(IdempotencyKey { client: 4, seq: 5 });
        let origin =
            raft_kv_store::Origin { idempotency_key, node: Some(NodeId(6)), ..Default::default() };
        let record =
            MemberRecord { id: two, name: "m2".into(), addr: "h:1".into(), ..Default::default() };
        let context = ReadContext { node: one, boot: 2, counter: 3 };
        let conf = ConfState { voters: vec![one], learners: vec![two] };
        let status = LeaseStatus { id: 1, keys: vec!["k".into()], ..Default::default() };

        let conf_of = |change| ConfProposal { change, request: Some(request) };
        let declined = |why| PeerFrame::Declined { requests: vec![request; 2], why };
        vec![
            PeerFrame::Raft(PeerMessage::snapshot(
                one,
                two,
                7,
                &SnapshotMeta { index: 9, term: 7, conf },
            )),
            PeerFrame::Forward { term: 1, proposals: vec![] },
            PeerFrame::Forward {
                term: 1,
                proposals: vec![
                    Proposal { request, origin, command: Command::Put(put) },
                    Proposal { request, ..Command::Noop.into() },
                ],
            },
            PeerFrame::ForwardConf { term: 1, proposal: conf_of(ConfChange::AddLearner(record)) },
            PeerFrame::ForwardConf { term: 1, proposal: conf_of(ConfChange::Promote(two)) },
            PeerFrame::ForwardConf { term: 1, proposal: conf_of(ConfChange::Remove(two)) },
            declined(Error::NotDone(NotDone::Busy)),
            declined(Error::Rejected(Rejection::EmptyKey)),
            declined(Error::Unknown(Unknown::SkippedBySnapshot)),
            declined(Error::Stopped("disk".into())),
            PeerFrame::ReadIndex { context },
            PeerFrame::ReadConfirmed { context, index: Some(6) },
            PeerFrame::ReadConfirmed { context, index: None },
            PeerFrame::LeaseCall { request, id: -1, renew: true },
            PeerFrame::LeaseReply { request, result: Ok(status) },
            PeerFrame::LeaseReply { request, result: Err(Error::NotDone(NotDone::NotLeader)) },
            PeerFrame::Transfer { to: Some(two) },
            PeerFrame::Transfer { to: None },
            PeerFrame::AnnounceIncarnation {
                incarnation: Incarnation { number: 3, boot: 4 },
                end: Some((5, 6)),
            },
            PeerFrame::AnnounceIncarnation {
                incarnation: Incarnation { number: 3, boot: 4 },
                end: None,
            },
            PeerFrame::LastPromise { term: 1, index: 2 },
            PeerFrame::CloseRequests { term: 1, boot: 2, up_to: 3 },
            PeerFrame::RequestsClosed { term: 1, boot: 2, up_to: 3, index: 4 },
            PeerFrame::SupportedVersion {
                incarnation: Incarnation { number: 3, boot: 4 },
                version: 5,
            },
            PeerFrame::Health(Health { applied: 1, ..Health::default() }),
            PeerFrame::Disk(DiskReport { written: 1, ..DiskReport::default() }),
            PeerFrame::LeaseTimes(LeaseTimes { term: 2, applied: 3, remaining: vec![(4, 5)] }),
            heard(None, true),
            heard(Some(StaleDirectory::Incarnation { newest: 7 }), false),
            heard(Some(StaleDirectory::Promised { term: 8, index: 9 }), false),
        ]
    }

    #[test]
    fn every_frame_is_decoded_and_no_truncated_one() {
        for frame in every_frame() {
            let bytes = frame.to_bytes();
            let again = PeerFrame::from_bytes(bytes.clone()).unwrap();
            assert_eq!(format!("{again:?}"), format!("{frame:?}"));
            assert_eq!(again.to_bytes(), bytes);
            for len in 0..bytes.len() {
                assert!(
                    PeerFrame::from_bytes(bytes.slice(..len)).is_err(),
                    "{len} bytes of {frame:?}"
                );
            }
            let longer = [&bytes[..], &[0]].concat();
            assert!(PeerFrame::from_bytes(longer.into()).is_err(), "more than {frame:?}");
        }
    }

    #[test]
    fn only_large_frames_wait_behind_bulk_data() {
        for frame in every_frame() {
            let bulk = matches!(
                frame,
                PeerFrame::Raft(_)
                    | PeerFrame::Forward { .. }
                    | PeerFrame::ForwardConf { .. }
                    | PeerFrame::CloseRequests { .. }
                    | PeerFrame::LeaseTimes(_)
            );
            assert_eq!(frame.urgent(), !bulk, "{frame:?}");
        }
    }

    proptest! {
        #[test]
        fn invalid_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), tag in 0..20u8) {
            let tagged = [&[tag], &bytes[..]].concat();
            let _ = PeerFrame::from_bytes(Bytes::from(bytes));
            let _ = PeerFrame::from_bytes(Bytes::from(tagged));
        }

        #[test]
        fn a_frame_with_a_wrong_byte_never_panics(which in any::<usize>(), at in any::<usize>(), byte in any::<u8>()) {
            let frames = every_frame();
            let mut bytes = frames[which % frames.len()].to_bytes().to_vec();
            let at = at % bytes.len();
            bytes[at] = byte;
            if let Ok(frame) = PeerFrame::from_bytes(Bytes::from(bytes)) {
                let _ = frame.urgent();
                // Everything that can be read has one encoding.
                let once = frame.to_bytes();
                prop_assert_eq!(PeerFrame::from_bytes(once.clone()).unwrap().to_bytes(), once);
            }
        }
    }
}
