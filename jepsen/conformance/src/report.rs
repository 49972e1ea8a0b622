//! What a sequence of requests is run against, and what it reports.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use crate::request::SequenceStep;

/// The server that is compared with etcd.
#[derive(Clone, Debug)]
pub enum ServerUnderTest {
    /// Another etcd. This checks the harness itself: there must be no difference.
    Etcd,
    /// raft-kv, started from this binary.
    RaftKv(PathBuf),
}

/// What a sequence is run against.
#[derive(Clone, Debug)]
pub struct DifferentialConfig {
    /// The server that is compared with etcd.
    pub server: ServerUnderTest,
    /// Falsifies the response of the server under test to this step (counted from 0). This proves
    /// that the comparison detects a difference.
    pub falsify: Option<usize>,
    /// Counts requests while sequences run, for the progress output.
    pub request_count: Arc<AtomicUsize>,
}

/// One difference between the two servers.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The index of the step in its sequence.
    pub at: usize,
    /// The request's name and the kind of difference, used to group similar differences.
    pub kind: String,
    /// The request and both responses.
    pub text: String,
}

/// The result of one sequence.
#[derive(Debug, Default)]
pub struct SequenceReport {
    /// Every step that was carried out.
    pub steps: Vec<SequenceStep>,
    /// The number of requests. Each request on a watch stream counts as one.
    pub requests: usize,
    /// For each request type: how many were sent, and how many of them etcd rejected.
    pub calls: BTreeMap<&'static str, (usize, usize)>,
    /// etcd's errors, counted by their text.
    pub rejections: BTreeMap<String, usize>,
    /// Known differences, counted by their name.
    pub known: BTreeMap<&'static str, usize>,
    /// Known differences by name and kind, each with its count and its first example.
    pub kinds: BTreeMap<(&'static str, String), (usize, String)>,
    /// The time spent on each phase: starting, requests, watches.
    pub spent: BTreeMap<&'static str, Duration>,
    /// Differences that are not known. Any of them fails the test.
    pub differences: Vec<Difference>,
}

impl SequenceReport {
    /// Counts a known difference.
    pub fn add_known(&mut self, name: &'static str, kind: String, text: impl FnOnce() -> String) {
        *self.known.entry(name).or_default() += 1;
        self.kinds.entry((name, kind)).or_insert_with(|| (0, text())).0 += 1;
    }
}
