//! The configuration of a differential test, and the report that it produces.

use std::collections::BTreeMap;
use std::ops::AddAssign;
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

/// The configuration for running a sequence.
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
    /// Adds the counts from another sequence's report to this report.
    pub fn add_counts(&mut self, other: &Self) {
        self.requests += other.requests;
        for (name, (count, rejected)) in &other.calls {
            let sum = self.calls.entry(name).or_default();
            *sum = (sum.0 + count, sum.1 + rejected);
        }
        for (kind, (count, text)) in &other.kinds {
            self.kinds.entry(kind.clone()).or_insert_with(|| (0, text.clone())).0 += count;
        }
        add_values(&mut self.rejections, &other.rejections);
        add_values(&mut self.known, &other.known);
        add_values(&mut self.spent, &other.spent);
    }

    /// Adds a difference of the current step. `known` is its name, if it is a known one.
    pub fn add(&mut self, known: Option<&'static str>, kind: String, text: String) {
        let Some(name) = known else {
            return self.differences.push(Difference { at: self.steps.len(), kind, text });
        };
        *self.known.entry(name).or_default() += 1;
        self.kinds.entry((name, kind)).or_insert((0, text)).0 += 1;
    }
}

fn add_values<K: Ord + Clone, V: Copy + Default + AddAssign>(
    sums: &mut BTreeMap<K, V>,
    more: &BTreeMap<K, V>,
) {
    for (key, value) in more.iter() {
        *sums.entry(key.clone()).or_default() += *value;
    }
}
