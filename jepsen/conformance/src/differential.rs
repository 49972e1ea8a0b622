//! Runs a sequence of requests on a pair of new servers. Each step goes to both servers at once,
//! and every field of both responses is compared.
//!
//! Both servers are empty when a sequence begins, so their revisions stay equal. Any difference can
//! be reproduced from the sequence alone.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use crate::generate::Generator;
use crate::pair::ServerPair;
use crate::request::SequenceStep;

/// Known difference: requests that crash etcd.
pub const ETCD_CRASH: &str = "etcd-crash";

/// Known difference: an event that etcd did not send to a watch.
pub const LOST_EVENT: &str = "etcd-lost-event";

/// Known difference: a transaction that changes a key twice, which etcd does not detect.
pub const HIDDEN_DUPLICATE: &str = "hidden-duplicate";

/// Known difference: values that etcd accepts and raft-kv rejects as too large.
pub const LARGEST_VALUE: &str = "largest-value";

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

/// Runs the sequence of `seed` with `requests` steps on a new pair of servers.
///
/// # Errors
/// A server does not start.
pub async fn sequence(
    config: &DifferentialConfig,
    seed: u64,
    auth: bool,
    requests: usize,
) -> Result<SequenceReport, String> {
    let began = Instant::now();
    let mut pair = match ServerPair::start(config).await {
        Ok(pair) => pair,
        // Another process may have taken the port after it was chosen and before the server bound
        // it.
        Err(_) => ServerPair::start(config).await?,
    };
    let mut generator = Generator::new(seed, auth);
    let mut report = SequenceReport::default();
    report.spent.insert("starting", began.elapsed());
    let mut seen = 0;
    let mut last = None;
    while report.steps.len() < requests || last.is_none() {
        if report.steps.len() >= requests {
            let steps = last.insert(generator.last());
            for step in steps.iter() {
                pair.step(step, false, &mut report).await;
            }
            break;
        }
        let step = generator.next(pair.known());
        let falsify = config.falsify == Some(report.steps.len());
        pair.step(&step, falsify, &mut report).await;
        if report.differences.len() > seen {
            seen = report.differences.len();
            if let Some(why) = pair.stop_reason(&report).await {
                if let Some(last) = report.differences.last_mut() {
                    last.text.push_str(&format!("\n    stopped: {why}"));
                }
                break;
            }
        }
    }
    Ok(report)
}

/// Carries out `steps` on a new pair of servers.
///
/// # Errors
/// A server does not start.
pub async fn replay(server: &ServerUnderTest, steps: &[SequenceStep]) -> Result<SequenceReport, String> {
    let config = DifferentialConfig { server: server.clone(), falsify: None, request_count: Arc::default() };
    let mut pair = ServerPair::start(&config).await?;
    let mut report = SequenceReport::default();
    for step in steps {
        pair.step(step, false, &mut report).await;
    }
    Ok(report)
}
