//! The requests and responses between clients and members. In-process callers and QUIC clients use
//! the same types.

pub mod policy;
mod requests;
pub(crate) mod responses;
#[cfg(any(test, feature = "samples"))]
pub mod sample_requests;

pub use requests::{Call, JoinRequest, OperatorChange, Request, WaitingMember, call};
pub use responses::{
    ArchivedRecords, AuthoredBatch, BackupInfo, BackupPart, FromResponse, Joined, KeyedContent,
    Response, ServiceResult,
};

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bytes::Bytes;
    use proptest::prelude::*;
    use raft_kv_store::CommandResponse;
    use raft_kv_types::codec::Wire;
    use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
    use raft_kv_types::{
        Alert, AlertKind, ClusterId, Header, LeaseStatus, Member, MemberRecord, MemberRole, NodeId,
        RangeResponse, TxnResponse, WatchBatch,
    };

    use super::*;
    use crate::info::Info;

    fn requests() -> Vec<Request> {
        sample_requests::sample_requests(NodeId(u64::MAX), "s")
    }

    fn answers() -> Vec<ServiceResult> {
        let header = Header { cluster: ClusterId(1), member: NodeId(2), revision: 3, term: 4 };
        let record = MemberRecord {
            id: NodeId(1),
            name: "m".into(),
            addr: "h:1".into(),
            client_url: "u".into(),
        };
        let members = vec![Member { record, role: MemberRole::Learner }];
        let (chain, roots) = (vec![Bytes::from_static(b"c")], vec![Bytes::from_static(b"r")]);
        let joined = Joined {
            cluster: ClusterId(1),
            node: NodeId(2),
            chain: chain.clone(),
            roots: roots.clone(),
            members: members.clone(),
            keys: raft_kv_pki::Keyring::generate().sealing_keys(),
        };

        let replies = [
            Response::Range(RangeResponse::default()),
            Response::Command(CommandResponse::Members(members.clone())),
            Response::Command(CommandResponse::Txn(TxnResponse::default())),
            Response::Done,
            Response::Lease(LeaseStatus { id: 1, keys: vec!["k".into()], ..Default::default() }),
            Response::Leases(vec![(1, 2)]),
            Response::Members(members),
            Response::Info(Box::new(Info {
                name: "n".into(),
                log_syncs: 1,
                proposals: 2,
                ..Info::default()
            })),
            Response::Token("t".into()),
            Response::Certificate { chain, roots },
            Response::Watch(WatchBatch::Compacted(7).into()),
            Response::Watch(WatchBatch::Progress(7).into()),
            Response::Watch(WatchBatch::Changes(vec![]).into()),
            Response::Joined(joined),
            Response::Backup(BackupPart::Begin(BackupInfo {
                version: "1".into(),
                ..BackupInfo::default()
            })),
            Response::Backup(BackupPart::Data(Bytes::from_static(b"part"))),
            Response::ArchivedRecords(ArchivedRecords::default()),
            Response::MemberAddresses(vec![(NodeId(1), "h:1".into())]),
            Response::FoundCluster { proof: Bytes::from_static(b"p") },
            Response::NoCluster { proof: "proof".into(), same_endpoints: true },
            Response::Converting { proof: Bytes::new(), directory: Bytes::new() },
            Response::LeaderReport(Default::default()),
            Response::Alerts(vec![Alert::new(
                AlertKind::DiskLow,
                "s",
                "t",
                SystemTime::UNIX_EPOCH,
            )]),
        ];
        let errors = [
            Error::Rejected(Rejection::EmptyRange),
            Error::NotDone(NotDone::NoState),
            Error::Unknown(Unknown::ConnectionLost),
            Error::Stopped("disk".into()),
        ];
        replies.into_iter().map(|reply| Ok((header, reply))).chain(errors.map(Err)).collect()
    }

    /// The value survives a round trip, and truncated or extended bytes are rejected.
    fn check<T: Wire + PartialEq + std::fmt::Debug>(value: &T) {
        let bytes = value.to_bytes();
        assert_eq!(&T::from_bytes(bytes.clone()).unwrap(), value);
        for len in 0..bytes.len() {
            assert!(T::from_bytes(bytes.slice(..len)).is_err(), "{len} bytes of {value:?}");
        }
        assert!(T::from_bytes([&bytes[..], &[0]].concat().into()).is_err(), "more than {value:?}");
    }

    #[test]
    fn calls_and_answers_read_back() {
        requests().iter().for_each(check);
        answers().iter().for_each(check);
    }

    #[test]
    fn tags_keep_their_meaning() {
        let tags = |at: usize, requests: &[Request]| {
            let mut tags: Vec<u8> = requests.iter().map(|request| request.to_bytes()[at]).collect();
            tags.dedup();
            tags
        };
        let mut requests = requests();
        let unused = [12, 24, 33, 34, 41, 43, 44, 45];
        let mut all = tags(0, &requests);
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter((1..=56).filter(|tag| !unused.contains(tag))));
        requests.retain(|request| matches!(request, Request::Trust(_)));
        let mut trust = tags(1, &requests);
        trust.sort_unstable();
        assert_eq!(trust, Vec::from_iter((1..=10).chain(12..=18).chain(30..=36)));
    }

    /// Other tests send the samples, so a new request is tested as soon as it is added there.
    #[test]
    fn every_kind_of_request_has_a_sample() {
        let samples: Vec<Bytes> = requests().iter().map(Wire::to_bytes).collect();
        let kinds: [(&[u8], &str); 5] = [
            (&[], "Request"),
            (&[19], "AuthQuery"),
            (&[21], "AlarmRequest"),
            (&[25], "CaRequest"),
            (&[30], "QuotaRequest"),
        ];
        for (start, name) in kinds {
            for tag in 0..=u8::MAX {
                let start = [start, &[tag]].concat();
                let decoded = Request::from_bytes(start.clone().into());
                let exists =
                    !decoded.is_err_and(|error| error.what == format!("unknown kind of {name}"));
                let has_sample = samples.iter().any(|sample| sample.starts_with(&start));
                assert_eq!(has_sample, exists, "{name} with the tag {tag}: see `sample_requests`");
            }
        }
    }

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), tag in 0..20u8) {
            let tagged = Bytes::from([&[tag], &bytes[..]].concat());
            let _ = (Request::from_bytes(tagged.clone()), Response::from_bytes(tagged));
            let _ = (Request::from_bytes(bytes.clone().into()), ServiceResult::from_bytes(bytes.into()));
        }
    }
}
