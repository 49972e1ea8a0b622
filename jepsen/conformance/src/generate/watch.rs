//! Generates watch streams with every kind of watch ID: IDs that the server or the client chooses,
//! IDs that are in use or have been freed, extreme values, and IDs that were never used.

use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};

use super::Generator;
use crate::request::SequenceStep;

/// IDs that are likely to collide: the first ones that the server assigns, and some that it never
/// reaches.
const COLLIDING_IDS: &[i64] = &[1, 2, 3, 5, 100, 101, -9, i64::MAX, i64::MIN, i64::MAX - 1, -2];
/// IDs that no watch has.
const UNUSED_IDS: &[i64] = &[55, -7, 1 << 40, i64::MIN + 1];

impl Generator {
    /// Opens watches, or compares and closes the open ones.
    pub(super) fn watch_step(&mut self, user: Option<String>) -> SequenceStep {
        if self.streams >= 2 || (self.streams > 0 && self.one_in(2)) {
            self.streams = 0;
            return SequenceStep::CompareWatches;
        }

        self.streams += 1;
        let count = 4 + self.number(8) as usize;
        let requests = self.watch_requests(count);
        SequenceStep::OpenWatches { user, requests }
    }

    /// Returns the requests for one stream.
    ///
    /// After a watch has been cancelled by a compaction, its ID is free again on raft-kv. On etcd,
    /// the ID stays in use, and the stream reports no more progress. To avoid this difference, a
    /// stream either starts watches at compacted revisions, or reuses IDs and requests progress,
    /// but never both.
    ///
    /// After a watch ended by compaction, its ID is free on raft-kv but still in use on etcd, which
    /// also reports no more progress on this stream. A stream therefore either starts watches at
    /// compacted revisions, or uses IDs again and requests progress.
    pub(super) fn watch_requests(&mut self, count: usize) -> Vec<WatchRequest> {
        let reuses_ids = self.one_in(2);
        let requests_progress = reuses_ids && self.one_in(2);
        let mut requests = Vec::new();

        // Keep most watches out of the future, so that progress requests can be answered at once.
        self.future = !requests_progress || self.one_in(3);

        let mut last_fresh_id = 1000;
        for at in 0..count {
            let union = match self.number(20) {
                0..=1 => self.cancel(reuses_ids),
                2..=3 if requests_progress => {
                    RequestUnion::ProgressRequest(WatchProgressRequest {})
                }
                4..=5 if reuses_ids && at + 2 < count => {
                    // Cancels a watch and creates another one with the same ID.
                    let watch_id = self.pick(COLLIDING_IDS);
                    requests.push(create(self.watch(watch_id, true)));
                    requests.push(cancel(watch_id));
                    RequestUnion::CreateRequest(self.watch(watch_id, true))
                }
                6..=11 => {
                    last_fresh_id += 1;
                    let watch_id =
                        if reuses_ids { self.pick(COLLIDING_IDS) } else { last_fresh_id };
                    RequestUnion::CreateRequest(self.watch(watch_id, reuses_ids))
                }
                _ => RequestUnion::CreateRequest(self.watch(0, reuses_ids)),
            };
            requests.push(WatchRequest { request_union: Some(union) });
        }
        requests
    }

    fn cancel(&mut self, reuses_ids: bool) -> RequestUnion {
        let watch_id = match self.number(8) {
            0 => self.pick(UNUSED_IDS),
            1..=3 => self.number(4),
            _ if reuses_ids => self.pick(COLLIDING_IDS),
            _ => 1001 + self.number(3),
        };
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id })
    }

    fn watch(&mut self, watch_id: i64, avoids_compacted: bool) -> WatchCreateRequest {
        let (key, range_end) = self.range();
        let (key, range_end) = (key.into(), range_end.into());
        let mut watch = WatchCreateRequest { key, range_end, watch_id, ..Default::default() };

        watch.start_revision = match self.number(12) {
            0..=2 => 0,
            3..=5 => self.known.revision + self.number(30),
            6 => self.pick(&[i64::MAX, i64::MAX - 1, self.known.revision + 100_000]),
            7 => 1,
            _ => self.revision(),
        };
        if !self.future && watch.start_revision > self.known.revision {
            watch.start_revision = self.known.revision;
        }
        if avoids_compacted && watch.start_revision > 0 {
            watch.start_revision = watch.start_revision.max(self.known.compacted);
        }

        if self.one_in(3) {
            watch.filters = match self.number(6) {
                0 => vec![0],
                1 => vec![1],
                2 => vec![0, 1],
                3 => vec![0, 0],
                4 => vec![-1, 1],
                _ => vec![7],
            };
        }

        watch.prev_kv = self.one_in(2);
        watch.fragment = self.one_in(3);
        watch.progress_notify = self.one_in(4);
        watch
    }
}

fn create(watch: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }
}

fn cancel(watch_id: i64) -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })),
    }
}
