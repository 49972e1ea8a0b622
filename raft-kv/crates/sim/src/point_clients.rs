//! Client requests that concern rollback points. Clients create points (including points for older
//! revisions), remove and list them, and set schedules. They also page through differences, read
//! below the compacted revision, roll back, and undo rollbacks and other revisions.
//!
//! The requests are random and use what earlier responses contained. This module never reads a
//! member's state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_store::Command;
use raft_kv_types::{
    DiffPage, DiffRequest, KeyRange, PointChange, PointChangeResponse, PointList, PointSchedule,
    RangeRequest, Revision, UNDO_PREFIX, UndoRequest,
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::checks::history::OperationInput;
use crate::scheduler::{Counts, pick, stream};

/// How often clients use rollback points, and how rollbacks are divided into steps.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct PointParams {
    /// Fraction of the requests that are about rollback points.
    pub share: f64,
    /// Probability that a member crashes while a job, such as a rollback, is running.
    pub crash: f64,
    /// Keys that one step of a rollback processes.
    pub step_keys: usize,
}

impl PointParams {
    /// In a quarter of the runs, clients do not use rollback points.
    pub(crate) fn of(seed: u64) -> Self {
        let mut random = stream(seed, "points");
        let share = if random.random_bool(0.75) { random.random_range(0.03..0.25) } else { 0.0 };
        Self {
            share,
            crash: [0.0, 0.02, 0.1][random.random_range(0..3)],
            step_keys: [1, 1, 2, 3, crate::limits::APPLY_STEP_KEYS][random.random_range(0..5)],
        }
    }
}

/// Creates random requests about rollback points, and records what clients learned from the
/// responses.
pub(crate) struct PointClients {
    random: ChaCha8Rng,
    pub(crate) params: PointParams,
    made: u64,
    known: BTreeMap<String, Revision>,
    schedules: BTreeSet<String>,
    pages: Vec<DiffRequest>,
    pub(crate) counts: Counts,
}

impl PointClients {
    pub(crate) fn new(seed: u64, params: PointParams) -> Self {
        Self {
            random: stream(seed, "surveyor"),
            params,
            made: 0,
            known: BTreeMap::new(),
            schedules: BTreeSet::new(),
            pages: Vec::new(),
            counts: Counts::default(),
        }
    }

    /// Whether clients use rollback points in this run.
    pub(crate) fn is_busy(&self) -> bool {
        self.params.share > 0.0
    }

    /// Whether the next request is about points.
    pub(crate) fn wants(&mut self) -> bool {
        self.is_busy() && self.random.random_bool(self.params.share)
    }

    /// Decides whether a member with an unfinished job crashes, and returns the delay in
    /// microseconds.
    pub(crate) fn crashes(&mut self) -> Option<u64> {
        let crashes = self.is_busy() && self.random.random_bool(self.params.crash);
        crashes.then(|| self.random.random_range(0..10_000))
    }

    /// Decides whether a client reads from a member with an unfinished job.
    pub(crate) fn reads_during_job(&mut self) -> bool {
        self.random.random_bool(0.15)
    }

    fn some_point(&mut self, undo: bool) -> Option<(String, Revision)> {
        let points: Vec<_> =
            self.known.iter().filter(|(name, _)| !undo || name.starts_with(UNDO_PREFIX)).collect();
        pick(&mut self.random, &points).map(|(name, revision)| (name.clone(), *revision))
    }

    fn prefix(&mut self) -> Option<Bytes> {
        match self.random.random_range(0..4) {
            0 => Some(Bytes::from_static(b"k")),
            1 => Some(format!("k{}", self.random.random_range(0..8)).into()),
            _ => None,
        }
    }

    /// The next request about rollback points. `newest` is the newest known revision, and `millis`
    /// the current time.
    pub(crate) fn draw(&mut self, newest: Revision, millis: i64) -> Option<OperationInput> {
        let change = |change| OperationInput::Command(Command::Point(change));
        if let Some(page) = self.pages.pop()
            && self.random.random_bool(0.8)
        {
            return Some(OperationInput::Diff(page));
        }
        Some(match self.random.random_range(0..120) {
            100.. => {
                let revision = newest + 1 - self.random.random_range(0..8);
                let until = if self.random.random_bool(0.3) { newest } else { 0 };
                let range = self.prefix().map_or(KeyRange::all(), KeyRange::prefix);
                self.counts.add("requests to undo a revision", 1);
                let undo = UndoRequest::new(revision.max(2)).range(range).overwrite_until(until);
                OperationInput::Command(Command::undo(undo))
            }
            0..25 => {
                let older = newest > 2 && self.random.random_bool(0.35);
                let at = older.then(|| self.random.random_range((newest - 40).max(1)..=newest));
                let expires = self.random.random_bool(0.3);
                let expires = expires.then(|| millis + self.random.random_range(1_000..1_000_000));
                change(self.create(at, expires, millis))
            }
            25..35 => change(PointChange::Remove { name: self.name()? }),
            35..42 => OperationInput::Points,
            42..56 => {
                let point = self.name()?;
                let prefix = self.prefix();
                let limit =
                    if self.random.random_bool(0.6) { self.random.random_range(1..4) } else { 0 };
                let count_only = self.random.random_bool(0.3);
                OperationInput::Diff(
                    DiffRequest::since_point(point, prefix).limit(limit).count_only(count_only),
                )
            }
            56..68 => {
                let (_, revision) = self.some_point(false)?;
                let serializable = self.random.random_bool(0.3);
                OperationInput::Range(RangeRequest {
                    revision,
                    serializable,
                    ..RangeRequest::new(KeyRange::all())
                })
            }
            68..73 => change(self.schedule()),
            kind => {
                let (point, _) = self.some_point(kind > 92).or_else(|| self.some_point(false))?;
                let prefix = self.prefix();
                change(PointChange::Rollback {
                    point,
                    prefix,
                    author: "client".into(),
                    now: millis,
                    secrets: Default::default(),
                    kubernetes_prefix: None,
                })
            }
        })
    }

    fn name(&mut self) -> Option<String> {
        if self.random.random_bool(0.05) {
            return Some("nobody".to_owned());
        }
        self.some_point(false).map(|(name, _)| name)
    }

    fn create(&mut self, at: Option<Revision>, expires: Option<i64>, now: i64) -> PointChange {
        // Sometimes the name already exists.
        self.made += u64::from(!self.random.random_bool(0.05));
        let name = format!("p{}", self.made);
        PointChange::Create {
            name,
            at,
            expires,
            author: "client".into(),
            comment: String::new(),
            now,
        }
    }

    fn schedule(&mut self) -> PointChange {
        let name = format!("s{}", self.random.random_range(0..2));
        if self.schedules.contains(&name) && self.random.random_bool(0.4) {
            self.schedules.remove(&name);
            return PointChange::RemoveSchedule { name };
        }
        self.schedules.insert(name.clone());
        let every = Duration::from_secs(self.random.random_range(60..600));
        let keep = self.random.random_range(1..4);
        PointChange::SetSchedule(PointSchedule { name, every, keep })
    }

    /// Records the response to a change.
    pub(crate) fn record_response(&mut self, change: &PointChange, reply: &PointChangeResponse) {
        match reply {
            PointChangeResponse::Created(point) => {
                self.known.insert(point.name.clone(), point.revision);
                self.counts.add("rollback points created", 1);
                if matches!(change, PointChange::Create { at: Some(_), .. }) {
                    self.counts.add("rollback points created at older revisions", 1);
                }
            }
            PointChangeResponse::Removed(point) => {
                self.known.remove(&point.name);
                self.counts.add("rollback points removed", 1);
            }
            PointChangeResponse::RolledBack(done) => {
                if let Some(undo) = &done.undo {
                    self.known.insert(undo.clone(), done.revision - 1);
                }
            }
            PointChangeResponse::Done => {}
        }
    }

    /// Records a list of points.
    pub(crate) fn record_list(&mut self, list: &PointList) {
        self.known = list.points.iter().map(|point| (point.name.clone(), point.revision)).collect();
        self.schedules = list.schedules.iter().map(|status| status.schedule.name.clone()).collect();
        self.counts.add("lists of rollback points", 1);
    }

    /// Records a page of differences. If there are more, the next page is requested later.
    pub(crate) fn record_page(&mut self, asked: &DiffRequest, page: &DiffPage) {
        self.counts.add("pages of differences", 1);
        if asked.page.is_some() {
            self.counts.add("pages of differences after the first", 1);
        }
        if let Some(next) = &page.next {
            self.pages.push(asked.clone().page(next.clone()));
        }
    }
}
