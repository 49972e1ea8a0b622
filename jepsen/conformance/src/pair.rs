//! Sends each step to two servers that started out empty, and compares their responses. Some
//! requests are sent only to raft-kv, which must then fail with an error that can be predicted from
//! the request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{TxnRequest, WatchRequest};

use crate::compare::difference;
use crate::endpoint::{EndpointClient, header_of};
use crate::format::{abbreviate, difference_kind, error_text, watch_difference, without_values};
use crate::generate::KnownRevisions;
use crate::known_differences::{
    Alarms, Comparison, EMPTY_RANGE, ETCD_CRASH, HIDDEN_DUPLICATE, LARGEST_VALUE, LOST_EVENT,
    find_known_difference,
};
use crate::raft_kv_only::{self, NO_ACTION};
use crate::report::{DifferentialConfig, SequenceReport, ServerUnderTest};
use crate::request::{ApiRequest, ApiResponse, SequenceStep};
use crate::server::{Etcd, RaftKv, Server};
use crate::txn_checks::{contains_empty_range, has_duplicate_key, has_obvious_duplicate_key};
use crate::watches::{WatchStream, wait_until_settled};

/// A sequence with this many differences is stopped.
const MAX_DIFFERENCES: usize = 8;

/// How often watches that differ are opened again.
const WATCH_RETRIES: usize = 4;

/// Whether the transaction changes a key twice in a way that etcd does not detect.
fn hides_duplicate_key(txn: &TxnRequest) -> bool {
    has_duplicate_key(txn) && !has_obvious_duplicate_key(txn)
}

/// A watch stream on each server.
#[derive(Debug)]
struct StreamPair {
    pair: (WatchStream, WatchStream),
    user: Option<String>,
    requests: Vec<WatchRequest>,
    /// The revisions when the stream was opened.
    known: KnownRevisions,
}

/// Two servers that receive the same requests.
#[derive(Debug)]
pub struct ServerPair {
    servers: [Server; 2],
    endpoints: [EndpointClient; 2],
    streams: Vec<StreamPair>,
    known: KnownRevisions,
    alarms: Alarms,
    auth: bool,
    has_lost_server: bool,
    request_count: Arc<AtomicUsize>,
    /// The step whose response is falsified, to test that the comparison detects it.
    falsified_step: Option<usize>,
}

impl ServerPair {
    /// Starts both servers.
    ///
    /// # Errors
    /// A server does not start.
    pub async fn start(config: &DifferentialConfig) -> Result<Self, String> {
        let (left, right) = match &config.server {
            ServerUnderTest::Etcd => (Etcd::start(None)?, Server::Etcd(Etcd::start(None)?)),
            ServerUnderTest::RaftKv(binary) => {
                // Both servers accept the same client certificates.
                let cluster = RaftKv::start(binary, 1)?;
                let mut etcd = Etcd::start(Some(cluster.member_files()?))?;
                etcd.address.files.clone_from(&cluster.address.files);
                (etcd, Server::RaftKv(cluster))
            }
        };
        let mut servers = [Server::Etcd(left), right];

        let (left, right) = tokio::join!(
            EndpointClient::connect(servers[0].address(), 0),
            EndpointClient::connect(servers[1].address(), 0)
        );
        if let Some(reason) = servers.iter_mut().find_map(Server::exit_reason) {
            return Err(reason);
        }

        Ok(Self {
            servers,
            endpoints: [left?, right?],
            streams: Vec::new(),
            known: KnownRevisions::default(),
            alarms: Alarms::default(),
            auth: false,
            has_lost_server: false,
            request_count: Arc::clone(&config.request_count),
            falsified_step: config.falsify,
        })
    }

    /// The revisions that etcd has reported so far.
    pub fn known(&self) -> KnownRevisions {
        self.known
    }

    /// Carries out one step on both servers.
    pub async fn step(&mut self, step: &SequenceStep, report: &mut SequenceReport) {
        let (began, before) = (Instant::now(), report.requests);
        let phase = match step {
            SequenceStep::Request { user, request } => {
                self.send(user.as_deref(), request, report).await;
                "requests"
            }
            SequenceStep::OpenWatches { user, requests } => {
                report.requests += requests.len();
                report.calls.entry("Watch").or_default().0 += requests.len();
                self.open_watches(user.as_deref(), requests, report).await;
                self.compare_streams(report);
                "watches"
            }
            SequenceStep::CompareWatches => {
                self.settle(&self.streams).await;
                self.compare_streams(report);
                self.streams.clear();
                "watches"
            }
        };

        *report.spent.entry(phase).or_default() += began.elapsed();
        self.request_count.fetch_add(report.requests - before, Ordering::Relaxed);
        report.steps.push(step.clone());
    }

    async fn open_watches(
        &mut self,
        user: Option<&str>,
        requests: &[WatchRequest],
        report: &mut SequenceReport,
    ) {
        let mut pair = self.open(user, requests).await;

        // On a busy machine, etcd sometimes omits past events of a watch. A difference with a real
        // cause appears on every attempt.
        let mut tries = 0;
        while tries < WATCH_RETRIES && !self.is_settled(&pair) {
            tries += 1;
            pair = self.open(user, requests).await;
        }

        if tries > 0 && self.is_settled(&pair) {
            report.add(Some(LOST_EVENT), format!("after {tries} more"), format!("{requests:?}"));
        }
        self.streams.push(pair);
    }

    async fn open(&self, user: Option<&str>, requests: &[WatchRequest]) -> StreamPair {
        let streams = [StreamPair {
            pair: (
                WatchStream::open(&self.endpoints[0], user),
                WatchStream::open(&self.endpoints[1], user),
            ),
            user: user.map(str::to_owned),
            requests: requests.to_vec(),
            known: self.known,
        }];

        for request in requests {
            // Let the watches catch up first. Otherwise, a cancelled watch would have received an
            // arbitrary part of its history, and no watch would report progress.
            if !matches!(request.request_union, Some(RequestUnion::CreateRequest(_))) {
                self.settle(&streams).await;
            }
            let (left, right) = &streams[0].pair;
            tokio::join!(left.send(request.clone()), right.send(request.clone()));
        }

        self.settle(&streams).await;
        let [streams] = streams;
        streams
    }

    /// Sends a request to raft-kv only. It has to fail with one of the errors in `expected`.
    async fn send_to_raft_kv(
        &mut self,
        name: &'static str,
        user: Option<&str>,
        request: &ApiRequest,
        mut expected: Vec<raft_kv_only::ExpectedError>,
        report: &mut SequenceReport,
    ) {
        if matches!(self.servers[1], Server::Etcd(_)) {
            return;
        }
        if self.may_be_denied(user) {
            expected.extend([raft_kv_only::DENIED, raft_kv_only::INVALID_TOKEN]);
        }

        report.requests += 1;
        let ours = self.endpoints[1].send(request, user).await;
        let request_text = format!("as {user:?}: {}", abbreviate(&format!("{request:?}"), 1500));

        if expected.iter().any(|error| raft_kv_only::matches_error(&ours, *error)) {
            return report.add(
                Some(name),
                format!("{}: {}", request.name(), error_text(&ours)),
                request_text,
            );
        }

        let kind = format!("{}: unexpected result: {}", request.name(), error_text(&ours));
        report.add(
            None,
            kind,
            format!("{request_text}\n    expected one of: {expected:?}\n    ours: {ours:?}"),
        );
    }

    /// Whether permissions restrict this user. A request without a user is identified by its
    /// certificate, which belongs to an administrator on raft-kv and to the user `root` on etcd.
    fn may_be_denied(&self, user: Option<&str>) -> bool {
        self.auth && user.is_some_and(|user| user != "root")
    }

    /// Returns the responses of both servers.
    ///
    /// If one server rejects a request that the other server would execute, the request is not sent
    /// to the other server, because their keys would differ afterwards. The error then contains the
    /// name of the known difference and the text of the rejection.
    async fn send_to_both(
        &mut self,
        user: Option<&str>,
        request: &ApiRequest,
    ) -> Result<(ApiResponse, ApiResponse), (&'static str, String)> {
        let may_be_denied = self.may_be_denied(user);
        let [left, right] = &mut self.endpoints;
        let ApiRequest::Txn(txn) = request else {
            return Ok(tokio::join!(left.send(request, user), right.send(request, user)));
        };

        if may_be_denied && contains_empty_range(txn) {
            let etcd = left.send(request, user).await;
            if raft_kv_only::matches_error(&etcd, raft_kv_only::DENIED) {
                return Err((EMPTY_RANGE, format!("Txn: etcd [{}]", error_text(&etcd))));
            }
            return Ok((etcd, right.send(request, user).await));
        }

        if !hides_duplicate_key(txn) {
            return Ok(tokio::join!(left.send(request, user), right.send(request, user)));
        }

        let ours = right.send(request, user).await;
        if raft_kv_only::matches_error(&ours, raft_kv_only::DUPLICATE) {
            return Err((HIDDEN_DUPLICATE, error_text(&ours)));
        }
        Ok((left.send(request, user).await, ours))
    }

    async fn send(
        &mut self,
        user: Option<&str>,
        request: &ApiRequest,
        report: &mut SequenceReport,
    ) {
        if raft_kv_only::crashes_etcd(request) {
            return self.send_to_raft_kv(ETCD_CRASH, user, request, vec![NO_ACTION], report).await;
        }
        if let Some(expected) = raft_kv_only::too_large(request) {
            return self.send_to_raft_kv(LARGEST_VALUE, user, request, expected, report).await;
        }

        // Each server would reject such a transaction for a reason that the other does not check.
        if let ApiRequest::Txn(txn) = request
            && self.may_be_denied(user)
            && contains_empty_range(txn)
            && hides_duplicate_key(txn)
        {
            return;
        }

        // Both servers have to compact, and etcd allows only `root` to do that.
        let user = if self.auth && matches!(request, ApiRequest::Compact(_)) {
            Some("root")
        } else {
            user
        };

        let (etcd, mut ours) = match self.send_to_both(user, request).await {
            Ok(both) => both,
            Err((name, kind)) => {
                report.requests += 1;
                return report.add(
                    Some(name),
                    kind,
                    abbreviate(&format!("as {user:?}: {request:?}"), 1500),
                );
            }
        };
        if self.falsified_step == Some(report.steps.len()) {
            ours = falsified(ours);
        }

        let calls = report.calls.entry(request.name()).or_default();
        calls.0 += 1;
        calls.1 += usize::from(matches!(etcd, ApiResponse::Error { .. }));
        report.requests += 1;
        if let ApiResponse::Error { text, .. } = &etcd {
            *report.rejections.entry(abbreviate(text, 70)).or_default() += 1;
        }

        if !etcd.is_from_server() || !ours.is_from_server() {
            let request_text = abbreviate(&format!("{request:?}"), 3000);
            let text =
                format!("as {user:?}: {request_text}\n    etcd: {etcd:?}\n    ours: {ours:?}");
            let kind = format!("{}: a server exited or did not respond", request.name());
            report.add(None, kind, text);
            self.has_lost_server = true;
            return;
        }

        self.learn(request, &etcd);
        self.auth |=
            matches!((request, &etcd), (ApiRequest::AuthEnable(_), ApiResponse::AuthEnable(_)));
        self.compare_responses(user, request, &etcd, &ours, report);
    }

    fn compare_responses(
        &self,
        user: Option<&str>,
        request: &ApiRequest,
        etcd: &ApiResponse,
        ours: &ApiResponse,
        report: &mut SequenceReport,
    ) {
        let Some(shown) = difference(etcd, ours) else { return };
        let case =
            Comparison { request: Some(request), user, answers: Some((etcd, ours)), ..self.case() };

        let kind = format!("{}: {}", request.name(), difference_kind(etcd, ours, &shown));
        let request_text = abbreviate(&format!("{request:?}"), 1500);
        let text =
            format!("as {user:?} (compacted {}): {request_text}\n{shown}", self.known.compacted);
        report.add(find_known_difference(&case), kind, text);
    }

    fn case(&self) -> Comparison<'_> {
        let Self { auth, alarms, known: KnownRevisions { revision, compacted }, .. } = *self;
        Comparison { auth, revision: revision.max(1), compacted, alarms, ..Comparison::default() }
    }

    /// Records the revisions and the alarms that etcd's response reveals.
    fn learn(&mut self, request: &ApiRequest, etcd: &ApiResponse) {
        if let (ApiRequest::Compact(sent), ApiResponse::Compact(_)) = (request, etcd) {
            self.known.compacted = sent.revision;
        }

        if let (ApiRequest::Alarm(sent), ApiResponse::Alarm(got)) = (request, etcd)
            && sent.action != 0
        {
            for alarm in &got.alarms {
                match alarm.alarm {
                    1 => self.alarms.no_space = sent.action == 1,
                    _ => self.alarms.corrupt = sent.action == 1,
                }
            }
        }

        let mut copy = etcd.clone();
        if let Some(header) = header_of(&mut copy) {
            self.known.revision = self.known.revision.max(header.revision);
        }
    }

    /// Describes how two streams differ, if they do, with the name of the difference if it is
    /// known.
    fn stream_difference(&self, one: &StreamPair) -> Option<(Option<&'static str>, String)> {
        let (left, right) = &one.pair;
        let ((etcd, etcd_end), (ours, our_end)) = (left.items(), right.items());

        // A revision split over two responses is never a known difference.
        if left.split().is_none()
            && let Some(shown) = right.split()
        {
            return Some((None, shown));
        }

        let description =
            difference(&etcd_end, &our_end).or_else(|| watch_difference(&etcd, &ours))?;
        let case = Comparison {
            user: one.user.as_deref(),
            revision: one.known.revision.max(1),
            compacted: one.known.compacted,
            requests: &one.requests,
            items: Some((&etcd, &ours)),
            ends: (etcd_end, our_end),
            ..self.case()
        };
        Some((find_known_difference(&case), description))
    }

    /// Whether both streams agree, so that waiting for more events is not necessary.
    fn is_settled(&self, one: &StreamPair) -> bool {
        self.stream_difference(one).is_none_or(|(known, _)| known.is_some())
    }

    async fn settle(&self, streams: &[StreamPair]) {
        let responses = || {
            streams.iter().map(|stream| stream.pair.0.responses() + stream.pair.1.responses()).sum()
        };
        wait_until_settled(responses, || streams.iter().all(|stream| self.is_settled(stream)))
            .await;
    }

    fn compare_streams(&self, report: &mut SequenceReport) {
        for one in &self.streams {
            let Some((known, shown)) = self.stream_difference(one) else { continue };
            let request_text = abbreviate(&format!("{:?}", one.requests), 6000);
            let text = format!(
                "as {:?} (opened at compacted {}) {request_text}\n{shown}",
                one.user, one.known.compacted
            );
            report.add(known, format!("Watch: {}", abbreviate(&without_values(&shown), 90)), text);
        }
    }

    /// The reason to stop the sequence, if there is one.
    pub async fn stop_reason(&mut self, report: &SequenceReport) -> Option<String> {
        let [left, right] = &mut self.endpoints;
        let (etcd, ours) = tokio::join!(left.is_alive(), right.is_alive());
        if !etcd || !ours || self.has_lost_server {
            let log = self.servers[usize::from(etcd)].log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(25)..].join("\n");
            return Some(format!(
                "etcd responds: {etcd}, the server under test responds: {ours}\n{tail}"
            ));
        }
        (report.differences.len() >= MAX_DIFFERENCES).then(|| "too many differences".to_owned())
    }
}

/// Returns a deliberately wrong version of a response, to prove that the comparison notices it.
fn falsified(mut answer: ApiResponse) -> ApiResponse {
    match &mut answer {
        ApiResponse::Range(range) => range.count += 1,
        ApiResponse::Error { text, .. } => text.push('.'),
        other => match header_of(other) {
            Some(header) => header.revision += 1,
            None => return ApiResponse::Error { code: 2, text: "falsified".to_owned() },
        },
    }
    answer
}
