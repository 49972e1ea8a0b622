//! Generates random requests from a seed. The requests use a small set of keys with common
//! prefixes, so that they affect each other. Some of them are deliberately unusual or invalid. The
//! same seed and the same responses always produce the same requests.

mod auth;
mod txn;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

use raft_kv::KeyRange;
use raft_kv_grpc::etcdserverpb::*;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::request::{ApiRequest, SequenceStep};

const KEYS: &[&[u8]] = &[
    b"a",
    b"a/",
    b"a/1",
    b"a/2",
    b"a/3",
    b"a/3/x",
    b"a/b",
    b"b",
    b"b/1",
    b"b/2",
    b"c",
    b"k0",
    b"k1",
    b"k2",
    b"k3",
    b"\0",
    b"a\0",
    b"\xff",
    b"\xff\xff",
    b"zz",
];
const ENDS: &[&[u8]] = &[b"\0", b"a0", b"b", b"b0", b"l", b"\xff", b"\xff\xff\xff", b"a/4", b"A"];
const LEASES: &[i64] = &[1, 2, 3, 7, 77, -5, i64::MAX, i64::MIN, 0x7fff_0000];
const TTLS: &[i64] = &[1000, 5000, 100_000, 600, 9_000_000_000, 9_000_000_001, i64::MAX];
const SHORT_TTLS: &[i64] = &[0, 1, 2, 3, -1, 59, i64::MIN];

/// The revisions known from the responses so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownRevisions {
    /// The current revision.
    pub revision: i64,
    /// The revision of the last successful compaction.
    pub compacted: i64,
}

/// Generates one sequence of requests.
#[derive(Debug)]
pub struct Generator {
    random: ChaCha8Rng,
    known: KnownRevisions,
    /// The alarm that is raised, and the number of requests until it is cleared.
    alarm: Option<(i32, usize)>,
    streams: usize,
    /// Whether watches may start at a future revision.
    future: bool,
    /// The range ends of all requested permissions, by role and key.
    granted: BTreeMap<(String, Vec<u8>), BTreeSet<Vec<u8>>>,
    /// The number of steps so far, in a sequence about authentication.
    auth: Option<usize>,
}

impl Generator {
    /// Creates the sequence for `seed`. If `auth` is set, the sequence tests users, roles and
    /// permissions.
    pub fn new(seed: u64, auth: bool) -> Self {
        let random = ChaCha8Rng::seed_from_u64(seed);
        let (known, granted) = Default::default();
        Self {
            random,
            known,
            alarm: None,
            streams: 0,
            future: true,
            granted,
            auth: auth.then_some(0),
        }
    }

    /// Returns the next step, given the revisions that etcd has reported so far.
    pub fn next(&mut self, known: KnownRevisions) -> SequenceStep {
        self.known = known;
        if self.auth.is_some() {
            return self.auth_step();
        }

        let alarm = self.alarm;
        let request = match alarm {
            Some((alarm, 0)) => {
                self.alarm = None;
                // In etcd's API, the alarm actions are 0 (list), 1 (activate) and 2 (deactivate).
                ApiRequest::Alarm(AlarmRequest { action: 2, member_id: 1, alarm })
            }
            Some((alarm, left)) => {
                self.alarm = Some((alarm, left - 1));
                self.any_request()
            }
            None if self.one_in(400) => return self.watch_step(None),
            None => self.any_request(),
        };
        SequenceStep::Request { user: None, request }
    }

    /// The steps that end the sequence.
    pub fn final_steps(&mut self) -> Vec<SequenceStep> {
        let mut steps = Vec::new();
        if let Some((alarm, _)) = self.alarm.take() {
            let request = ApiRequest::Alarm(AlarmRequest { action: 2, member_id: 1, alarm });
            steps.push(SequenceStep::Request { user: None, request });
        }

        if self.auth.is_some() {
            steps.extend(self.auth_end());
        } else {
            steps.push(SequenceStep::OpenWatches { user: None, requests: self.watch_requests(8) });
        }

        steps.push(SequenceStep::CompareWatches);
        steps
    }

    fn one_in(&mut self, n: u32) -> bool {
        self.random.random_range(0..n) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        *from.choose(&mut self.random).expect("the list is not empty")
    }

    fn number(&mut self, below: i64) -> i64 {
        self.random.random_range(0..below)
    }

    fn key(&mut self) -> Vec<u8> {
        match self.number(40) {
            0 => Vec::new(),
            1 => format!("r/{}", self.number(1000)).into_bytes(),
            2..=20 => self.pick(&KEYS[..8]).to_vec(),
            _ => self.pick(KEYS).to_vec(),
        }
    }

    fn good_key(&mut self) -> Vec<u8> {
        self.pick(KEYS).to_vec()
    }

    fn range(&mut self) -> (Vec<u8>, Vec<u8>) {
        let key = self.key();
        let end = match self.number(20) {
            0..=7 => Vec::new(),
            8..=10 => b"\0".to_vec(),
            11..=14 => KeyRange::prefix(key.clone()).end.to_vec(),
            15 => self.key(),
            16 => key.clone(),
            17 => [&key[..], b"\0"].concat(),
            _ => self.pick(ENDS).to_vec(),
        };
        let key = if end == b"\0" && self.one_in(3) { b"\0".to_vec() } else { key };
        (key, end)
    }

    fn value(&mut self) -> Vec<u8> {
        match self.number(12) {
            0 => Vec::new(),
            1 => vec![b'x'; 300],
            2 => b"\xff\0\xfe".to_vec(),
            _ => format!("v{}", self.number(5)).into_bytes(),
        }
    }

    /// Returns a revision. Most results are readable, but some are compacted, in the future or
    /// invalid.
    fn revision(&mut self) -> i64 {
        let KnownRevisions { revision, compacted } = self.known;
        match self.number(16) {
            0..=5 => compacted + self.number((revision - compacted).max(0) + 1),
            6 => compacted,
            7 => compacted - 1,
            8 => revision,
            9 => revision + 1,
            10 => revision + 2 + self.number(100),
            11 => -1,
            12 => 1,
            13 => i64::MAX,
            _ => (revision - self.number(10)).max(0),
        }
    }

    fn range_request(&mut self) -> RangeRequest {
        let (key, range_end) = self.range();
        let mut request =
            RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };

        if self.one_in(3) {
            request.limit = self.pick(&[1, 2, 3, 5, 10, 1000, -1, i64::MAX, i64::MIN]);
        }
        if self.one_in(3) {
            request.revision = self.revision();
        }
        if self.one_in(3) {
            request.sort_order = self.pick(&[0, 1, 2, 1, 2, 0, 1, 2, 3, -1]);
            request.sort_target = self.pick(&[0, 1, 2, 3, 4, 1, 2, 3, 4, 5, -1, 99]);
        }

        request.serializable = self.one_in(4);
        request.keys_only = self.one_in(6);
        request.count_only = self.one_in(8);
        if self.one_in(4) {
            let mut filter = || if self.one_in(3) { self.revision() } else { 0 };
            request.min_mod_revision = filter();
            request.max_mod_revision = filter();
            request.min_create_revision = filter();
            request.max_create_revision = filter();
        }
        request
    }

    /// A range request that can be streamed: neither sorted nor filtered.
    fn stream_request(&mut self) -> RangeRequest {
        RangeRequest {
            sort_order: 0,
            sort_target: 0,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
            ..self.range_request()
        }
    }

    fn put_request(&mut self) -> PutRequest {
        let mut request =
            PutRequest { key: self.key().into(), value: self.value().into(), ..Default::default() };

        if self.one_in(3) {
            request.lease = self.pick(LEASES);
        }
        request.prev_kv = self.one_in(3);

        if self.one_in(8) {
            request.ignore_value = true;
            if !self.one_in(4) {
                request.value = Default::default();
            }
        }
        if self.one_in(8) {
            request.ignore_lease = true;
            if !self.one_in(4) {
                request.lease = 0;
            }
        }

        if self.one_in(1500) {
            // These sizes lie on both sides of etcd's limit of 1.5 MiB.
            let bytes = self.pick(&[1_570_000, 1_573_000, 1_700_000, 3_000_000]);
            request.value = vec![b'b'; bytes].into();
        }
        request
    }

    fn delete_request(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.range();
        // Few deletions cover all keys, so that the store is not empty most of the time.
        let range_end = if range_end == b"\0" && !self.one_in(6) { Vec::new() } else { range_end };
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: self.one_in(3) }
    }

    fn any_request(&mut self) -> ApiRequest {
        match self.number(1000) {
            0..=269 => ApiRequest::Range(self.range_request()),
            270..=299 => ApiRequest::RangeStream(self.stream_request()),
            300..=579 => ApiRequest::Put(self.put_request()),
            580..=679 => ApiRequest::Delete(self.delete_request()),
            680..=869 => ApiRequest::Txn(self.txn()),
            870..=884 => {
                let revision = if self.one_in(2) {
                    self.known.revision - self.number(40)
                } else {
                    self.revision()
                };
                // Rarely compact at the newest revision, because that leaves no history to read.
                let revision = if revision == i64::MAX || !self.one_in(6) {
                    revision
                } else {
                    self.known.revision
                };
                ApiRequest::Compact(CompactionRequest { revision, physical: self.one_in(3) })
            }
            885..=974 => self.lease_request(),
            975..=979 => ApiRequest::Status(StatusRequest {}),
            980..=983 => ApiRequest::MemberList(MemberListRequest { linearizable: self.one_in(2) }),
            984..=987 => self.member_request(),
            988 => ApiRequest::MoveLeader(MoveLeaderRequest {
                target_id: self.pick(&[0, 1, 99, u64::MAX]),
            }),
            989 => ApiRequest::Defragment(DefragmentRequest {}),
            _ => self.alarm_request(),
        }
    }

    fn lease_request(&mut self) -> ApiRequest {
        let id = self.pick(LEASES);
        match self.number(20) {
            0..=5 => ApiRequest::Grant(LeaseGrantRequest { id, ttl: self.pick(TTLS) }),
            6..=7 => {
                let id = if self.one_in(2) { 0 } else { self.pick(&[501, 502, -503, 1]) };
                let ttl = if self.one_in(2) { self.pick(SHORT_TTLS) } else { self.pick(TTLS) };
                ApiRequest::GrantBriefly(LeaseGrantRequest { id, ttl })
            }
            8..=10 => {
                ApiRequest::Revoke(LeaseRevokeRequest { id: if self.one_in(10) { 0 } else { id } })
            }
            11..=14 => {
                let id = if self.one_in(10) { 0 } else { id };
                ApiRequest::TimeToLive(LeaseTimeToLiveRequest { id, keys: self.one_in(2) })
            }
            15..=16 => ApiRequest::Leases(LeaseLeasesRequest {}),
            _ => {
                let count = 1 + self.number(3);
                let ids = (0..count).map(|_| LeaseKeepAliveRequest { id: self.pick(LEASES) });
                ApiRequest::KeepAlive(ids.collect())
            }
        }
    }

    fn member_request(&mut self) -> ApiRequest {
        let id = self.pick(&[0, 99, u64::MAX]);
        let urls: &[&str] = self.pick(&[
            &[][..],
            &["x"][..],
            &["http://"][..],
            &["127.0.0.1:1"][..],
            &["http://a:1/x"][..],
        ]);
        let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
        match self.number(4) {
            0 => ApiRequest::MemberAdd(MemberAddRequest {
                peer_ur_ls: urls,
                is_learner: self.one_in(2),
            }),
            1 => ApiRequest::MemberRemove(MemberRemoveRequest { id }),
            2 => ApiRequest::MemberUpdate(MemberUpdateRequest { id, peer_ur_ls: urls }),
            _ => ApiRequest::MemberPromote(MemberPromoteRequest { id }),
        }
    }

    fn alarm_request(&mut self) -> ApiRequest {
        let alarm = self.pick(&[0, 1, 2, 1]);
        let action = self.pick(&[0, 0, 0, 1, 2, 9]);
        if action == 1 && alarm != 0 {
            if self.alarm.is_some() {
                return ApiRequest::Alarm(AlarmRequest { action: 0, member_id: 0, alarm: 0 });
            }
            self.alarm = Some((alarm, 15));
            return ApiRequest::Alarm(AlarmRequest { action, member_id: 1, alarm });
        }

        // Clear an active alarm only in the way that clients do, by naming its member and its kind.
        // raft-kv also accepts a request to clear the alarms of all members or kinds, which etcd
        // ignores.
        let action = if action == 1 || action == 2 && self.alarm.is_some() { 0 } else { action };
        ApiRequest::Alarm(AlarmRequest { action, member_id: self.pick(&[0, 1, 99]), alarm })
    }
}
