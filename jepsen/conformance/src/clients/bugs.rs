//! Correctness bugs that etcd once had, reproduced as scenarios for real raft-kv members. Each
//! scenario is named after its issue. For the other bugs, which need no processes, the table in
//! `docs/src/reference/etcd-differences.md` lists the tests.

use std::time::{Duration, Instant};

use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_grpc::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, TxnRequest,
};

use super::ClientTestConfig;
use crate::endpoint::EndpointClient;
use crate::request::{ApiRequest, ApiResponse};
use crate::server::RaftKv;

const RETRY_TIME: Duration = Duration::from_secs(30);

/// Runs all scenarios.
///
/// # Errors
/// The first scenario that fails.
pub async fn run(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = setting.binary.as_deref() else { return Ok(0) };
    let mut bugs = BugScenarios { cluster: RaftKv::start(binary, 3)? };
    bugs.issue_18667_txn_ranges_are_validated_first().await?;
    bugs.xline_848_one_request_is_one_revision().await?;
    bugs.issue_13766_transactions_are_applied_exactly_once().await?;
    bugs.issue_17780_revision_survives_kill_during_compaction().await?;
    bugs.issue_20418_paused_leader_returns_no_stale_reads().await?;
    bugs.issue_15247_paused_leader_revokes_no_lease().await?;
    Ok(6)
}

struct BugScenarios {
    cluster: RaftKv,
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

fn range(key: &str, revision: i64) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), revision, ..Default::default() }
}

fn put_op(key: &str, value: &str) -> Request {
    Request::RequestPut(put(key, value))
}

fn txn(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..Default::default() }
}

/// Reads a key linearizably.
async fn get(endpoint: &mut EndpointClient, key: &str) -> Result<RangeResponse, String> {
    match endpoint.send(&ApiRequest::Range(range(key, 0)), None).await {
        ApiResponse::Range(found) => Ok(found),
        other => Err(format!("{key} could not be read: {other:?}")),
    }
}

/// Returns the revision of the transaction.
async fn commit(endpoint: &mut EndpointClient, txn: TxnRequest) -> Result<i64, String> {
    match endpoint.send(&ApiRequest::Txn(txn), None).await {
        ApiResponse::Txn(done) => Ok(done.header.map_or(0, |header| header.revision)),
        other => Err(format!("a transaction failed: {other:?}")),
    }
}

fn expect_error(response: &ApiResponse, wanted: &str) -> Result<(), String> {
    match response {
        ApiResponse::Error { text, .. } if text.contains(wanted) => Ok(()),
        other => Err(format!("expected the error {wanted:?}, received: {other:?}")),
    }
}

impl BugScenarios {
    async fn endpoint(&self, member: usize) -> Result<EndpointClient, String> {
        EndpointClient::connect(&self.cluster.address, member).await
    }

    /// The revision that a linearizable read returns.
    async fn revision(endpoint: &mut EndpointClient) -> Result<i64, String> {
        Ok(get(endpoint, "?").await?.header.map_or(0, |header| header.revision))
    }

    /// Retries a put until it succeeds, even if an earlier attempt may have been applied.
    async fn put_with_retry(
        endpoint: &mut EndpointClient,
        key: &str,
        value: &str,
    ) -> Result<i64, String> {
        let began = Instant::now();
        loop {
            match endpoint.send(&ApiRequest::Put(put(key, value)), None).await {
                ApiResponse::Put(done) => {
                    return Ok(done.header.map_or(0, |header| header.revision));
                }
                other if began.elapsed() > RETRY_TIME => {
                    return Err(format!("{key} could not be written: {other:?}"));
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// The index of the leader.
    async fn leader(&self) -> Result<usize, String> {
        let began = Instant::now();
        while began.elapsed() < RETRY_TIME {
            for member in 0..self.cluster.address.addrs.len() {
                let response = self
                    .endpoint(member)
                    .await?
                    .send(&ApiRequest::Status(Default::default()), None)
                    .await;
                if matches!(response, ApiResponse::Status(status) if status.leader == 1) {
                    return Ok(member);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err("there is no leader".to_owned())
    }

    async fn issue_18667_txn_ranges_are_validated_first(&mut self) -> Result<(), String> {
        let mut endpoint = self.endpoint(0).await?;
        for n in 0..6 {
            Self::put_with_retry(&mut endpoint, "b18667", &n.to_string()).await?;
        }

        let before = Self::revision(&mut endpoint).await?;
        let compaction = CompactionRequest { revision: before - 2, physical: false };
        endpoint.send(&ApiRequest::Compact(compaction), None).await;

        let cases = [
            (before + 1, "required revision is a future revision"),
            (before - 4, "required revision has been compacted"),
        ];
        for (revision, text) in cases {
            let flat =
                txn([put_op("b18667-x", "1"), Request::RequestRange(range("b18667", revision))]);
            let nested = txn([put_op("b18667-y", "1"), Request::RequestTxn(flat.clone())]);
            for txn in [flat, nested] {
                expect_error(&endpoint.send(&ApiRequest::Txn(txn), None).await, text)?;
            }
        }

        for member in 0..3 {
            let after = Self::revision(&mut self.endpoint(member).await?).await?;
            if after != before {
                return Err(format!(
                    "#18667: a rejected transaction changed the revision: {before} to {after}"
                ));
            }
        }
        Ok(())
    }

    async fn xline_848_one_request_is_one_revision(&mut self) -> Result<(), String> {
        let before = Self::revision(&mut self.endpoint(0).await?).await?;
        let mut tasks = Vec::new();
        for member in 0..3 {
            let mut endpoint = self.endpoint(member).await?;
            tasks.push(tokio::spawn(async move {
                let mut revisions = Vec::new();
                for n in 0..100 {
                    let ops = (0..3).map(|op| put_op(&format!("x848/{member}/{n}/{op}"), "1"));
                    revisions.push(commit(&mut endpoint, txn(ops)).await?);
                }
                Ok::<_, String>(revisions)
            }));
        }

        let mut all = Vec::new();
        for task in tasks {
            all.extend(task.await.map_err(|error| error.to_string())??);
        }

        all.sort_unstable();
        let expected: Vec<i64> = (before + 1..=before + 300).collect();
        if all == expected {
            Ok(())
        } else {
            Err(format!("xline#848: revisions after {before}: {all:?}"))
        }
    }

    async fn issue_13766_transactions_are_applied_exactly_once(&mut self) -> Result<(), String> {
        for round in 0..3 {
            let keys = [format!("b13766/{round}"), format!("b13766/{round}/pair")];
            let pair = txn(keys.iter().map(|key| put_op(key, "1")));
            let mut endpoint = self.endpoint(0).await?;
            let writer = tokio::spawn(async move {
                let mut completed = 0;
                while commit(&mut endpoint, pair.clone()).await.is_ok() {
                    completed += 1;
                }
                completed
            });

            tokio::time::sleep(Duration::from_millis(150 + 90 * round)).await;
            // All members stop at once, so only what is on disk remains.
            (0..3).try_for_each(|member| self.cluster.cluster.kill(member))?;
            let completed: i64 = writer.await.map_err(|error| error.to_string())?;
            self.cluster.cluster.restart(&[0, 1, 2])?;

            for member in 0..3 {
                let mut endpoint = self.endpoint(member).await?;
                let mut versions = Vec::new();
                for key in &keys {
                    versions.push(
                        get(&mut endpoint, key).await?.kvs.first().map_or(0, |kv| kv.version),
                    );
                }
                // The last transaction may have been applied without a response.
                if versions[0] != versions[1] || !(completed..=completed + 1).contains(&versions[0])
                {
                    return Err(format!(
                        "#13766: {completed} transactions answered, versions {versions:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    async fn issue_17780_revision_survives_kill_during_compaction(&mut self) -> Result<(), String> {
        for round in 0..3_u64 {
            let mut endpoint = self.endpoint(0).await?;
            for n in 0..40 {
                let ops = (0..100).map(|key| put_op(&format!("b17780/{key}"), &n.to_string()));
                endpoint.send(&ApiRequest::Txn(txn(ops)), None).await;
            }

            // The newest revision belongs to a deletion, as in the original bug.
            let deletion = DeleteRangeRequest {
                key: "b17780/".into(),
                range_end: "b177800".into(),
                prev_kv: false,
            };
            endpoint.send(&ApiRequest::Delete(deletion), None).await;
            let before = Self::revision(&mut endpoint).await?;

            let compaction = tokio::spawn(async move {
                let request =
                    ApiRequest::Compact(CompactionRequest { revision: before, physical: true });
                endpoint.send(&request, None).await
            });
            tokio::time::sleep(Duration::from_millis(round * 4)).await;
            (0..3).try_for_each(|member| self.cluster.cluster.kill(member))?;
            let response = compaction.await.map_err(|error| error.to_string())?;
            self.cluster.cluster.restart(&[0, 1, 2])?;

            for member in 0..3 {
                let mut endpoint = self.endpoint(member).await?;
                let after = Self::revision(&mut endpoint).await?;
                if after != before {
                    return Err(format!("#17780: revision {before}, after the crash {after}"));
                }
                if matches!(response, ApiResponse::Compact(_)) {
                    let old = ApiRequest::Range(range("b17780/1", before - 1));
                    expect_error(
                        &endpoint.send(&old, None).await,
                        "required revision has been compacted",
                    )?;
                }
            }
        }
        Ok(())
    }

    async fn issue_20418_paused_leader_returns_no_stale_reads(&mut self) -> Result<(), String> {
        for round in 0..3 {
            let leader = self.leader().await?;
            let mut old = self.endpoint(leader).await?;
            Self::put_with_retry(&mut old, "b20418", "old").await?;
            let mut other = self.endpoint((leader + 1) % 3).await?;

            self.cluster.cluster.pause(leader)?;
            // Send a read to the paused leader, which responds after it resumes.
            let pending_read = tokio::spawn(async move { get(&mut old, "b20418").await });
            let value = format!("new {round}");
            let written = Self::put_with_retry(&mut other, "b20418", &value).await;
            self.cluster.cluster.resume(leader)?;
            written?;

            // That read began before the write, so both values are allowed. A read that begins now
            // must return the new value.
            if let Ok(range) = get(&mut self.endpoint(leader).await?, "b20418").await
                && range.kvs.first().is_none_or(|kv| kv.value != value.as_bytes())
            {
                return Err(format!("#20418: a paused leader returned {:?}", range.kvs));
            }
            drop(pending_read.await.map_err(|error| error.to_string())?);
        }
        Ok(())
    }

    async fn issue_15247_paused_leader_revokes_no_lease(&mut self) -> Result<(), String> {
        let leader = self.leader().await?;
        let mut endpoint = self.endpoint((leader + 1) % 3).await?;
        let grant = ApiRequest::Grant(LeaseGrantRequest { id: 15247, ttl: 4 });
        if !matches!(endpoint.send(&grant, None).await, ApiResponse::Grant(_)) {
            return Err("#15247: the lease was not granted".to_owned());
        }
        let attach = PutRequest { key: "b15247".into(), lease: 15247, ..Default::default() };
        endpoint.send(&ApiRequest::Put(attach), None).await;

        self.cluster.cluster.pause(leader)?;
        // Keep the leader paused for longer than the lease's TTL, while the new leader renews the
        // lease.
        let began = Instant::now();
        let keep = ApiRequest::KeepAlive(vec![LeaseKeepAliveRequest { id: 15247 }]);
        let mut outcome = Ok(());
        while began.elapsed() < Duration::from_secs(7) {
            if let ApiResponse::KeepAlive(responses) = endpoint.send(&keep, None).await
                && responses.first().is_some_and(|response| response.ttl == 0)
            {
                outcome = Err("#15247: the lease expired although it was renewed".to_owned());
                break;
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }

        self.cluster.cluster.resume(leader)?;
        outcome?;

        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(2) {
            endpoint.send(&keep, None).await;
            if get(&mut endpoint, "b15247").await.is_ok_and(|range| range.count != 1) {
                return Err("#15247: the former leader revoked the lease".to_owned());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}
