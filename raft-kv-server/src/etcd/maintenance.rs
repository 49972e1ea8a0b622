//! The Maintenance service: status, checksums, alarms and snapshots of a member.

use std::collections::BTreeSet;
use std::pin::Pin;

use bytes::Bytes;
use futures_util::{Stream, stream};
use raft_kv::quota::AlarmKind;
use raft_kv::serving::AdminAction;
use raft_kv::{Error, Header, NodeId, Rejection, Reply};
use raft_kv_grpc::etcdserverpb::maintenance_server::Maintenance;
use raft_kv_grpc::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse,
    StatusRequest, StatusResponse, alarm_request,
};
use raft_kv_migration::stream_snapshot;
use tonic::{Request, Response, Status};

use super::convert;
use crate::api::status::{status, text};
use crate::api::{EtcdApi, RpcResult};
use crate::etcd::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

/// Parses the requested kind of alarm, where `None` means all kinds. An unknown number is rejected,
/// because treating it as `None` would clear every alarm.
fn kind(alarm: i32) -> Result<Option<AlarmKind>, Status> {
    match AlarmType::try_from(alarm) {
        Ok(AlarmType::Nospace) => Ok(Some(AlarmKind::NoSpace)),
        Ok(AlarmType::Corrupt) => Ok(Some(AlarmKind::Corrupt)),
        Ok(AlarmType::None) => Ok(None),
        Err(_) => Err(Status::invalid_argument(format!("unknown alarm type {alarm}"))),
    }
}

/// Maps an alarm to its counterpart in etcd. `DiskLow`, which members raise and clear
/// automatically, appears to etcd clients as `NoSpace`.
fn shown(kind: AlarmKind) -> AlarmKind {
    if kind == AlarmKind::DiskLow { AlarmKind::NoSpace } else { kind }
}

/// Converts alarms to etcd's messages, and removes duplicates.
fn alarms(raised: impl IntoIterator<Item = (NodeId, AlarmKind)>) -> Vec<AlarmMember> {
    let raised: BTreeSet<_> =
        raised.into_iter().map(|(member, kind)| (member, shown(kind))).collect();
    let alarm = |(member, kind): (NodeId, AlarmKind)| {
        let alarm =
            if kind == AlarmKind::Corrupt { AlarmType::Corrupt } else { AlarmType::Nospace };
        AlarmMember { member_id: member.0, alarm: alarm as i32 }
    };
    raised.into_iter().map(alarm).collect()
}

#[tonic::async_trait]
impl Maintenance for EtcdApi {
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        use alarm_request::AlarmAction as Action;
        use raft_kv::quota::AlarmRequest as StoreAlarm;

        let client = self.client_of(&request)?;
        let request = request.into_inner();
        let member = NodeId(request.member_id);
        let kind = kind(request.alarm)?;
        let action = Action::try_from(request.action);

        // Check the permission first, even if the request turns out to change nothing.
        let kind_to_check = kind.unwrap_or(AlarmKind::NoSpace);
        let change = match action {
            Ok(Action::Activate) => Some(StoreAlarm::Activate(member, kind_to_check)),
            Ok(Action::Deactivate) => Some(StoreAlarm::Deactivate(member, kind_to_check)),
            Ok(Action::Get) | Err(_) => None,
        };
        if let Some(change) = change {
            client.may_perform(AdminAction::Alarm(change)).await.map_err(status)?;
        }

        let response = |header, raised: Vec<_>| {
            let alarms = alarms(raised);
            Ok(Response::new(AlarmResponse { header: convert::header(header), alarms }))
        };
        let Reply { header, body: before } =
            client.alarm(StoreAlarm::List(None)).await.map_err(status)?;

        match (action, kind) {
            (Ok(Action::Get), kind) => response(
                header,
                before
                    .into_iter()
                    .filter(|(_, raised)| kind.is_none_or(|kind| kind == shown(*raised)))
                    .collect(),
            ),
            (Ok(Action::Activate), Some(kind)) => {
                let header =
                    client.alarm(StoreAlarm::Activate(member, kind)).await.map_err(status)?.header;
                response(header, vec![(member, kind)])
            }
            (Ok(Action::Deactivate), kind) => {
                // A request without a kind clears all alarms, which is what `etcdctl alarm disarm`
                // sends.
                let selected = |&(raised_by, raised): &(NodeId, AlarmKind)| {
                    (member.0 == 0 || raised_by == member)
                        && kind.is_none_or(|kind| kind == shown(raised))
                };
                let cleared: Vec<_> = before.into_iter().filter(selected).collect();

                let mut last = header;
                for (member, kind) in &cleared {
                    last = client
                        .alarm(StoreAlarm::Deactivate(*member, *kind))
                        .await
                        .map_err(status)?
                        .header;
                }
                response(last, cleared)
            }
            (Ok(Action::Activate), None) => response(header, Vec::new()),
            (Err(_), _) => Err(Status::invalid_argument("unknown alarm action")),
        }
    }

    async fn status(&self, request: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let client = self.client_of(&request)?;
        let Reply { header, body: info } = client.info().await.map_err(status)?;
        let alarms = alarms(client.local_alarms().map_err(status)?);

        let mut errors: Vec<String> = Vec::new();
        if info.leader.is_none() {
            errors.push(text::NO_LEADER.into());
        }
        errors.extend(alarms.into_iter().map(|raised| {
            let kind = raised.alarm().as_str_name();
            format!("memberID:{} alarm:{kind} ", raised.member_id)
        }));

        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        // Report the size that the quota counts. Tools compare it with the quota, and defragment if
        // the size in use is smaller. It must not be 0, because `etcdctl` divides by it.
        let size = info.usage.bytes.max(1);

        Ok(Response::new(StatusResponse {
            header: convert::header(header),
            version: ETCD_VERSION.into(),
            db_size: signed(size),
            leader: info.leader.map_or(0, |leader| leader.0),
            raft_index: info.committed,
            raft_term: info.term,
            raft_applied_index: info.applied,
            errors,
            db_size_in_use: signed(info.usage.bytes),
            is_learner: info.learner,
            storage_version: ETCD_CLUSTER_VERSION.into(),
            // As in etcd, 0 means no quota.
            db_size_quota: signed(info.usage.quota.unwrap_or(0)),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> RpcResult<DefragmentResponse> {
        self.client_of(&request)?.may_manage().await.map_err(status)?;
        // There is nothing to defragment: free space is reused automatically.
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> RpcResult<HashResponse> {
        let Reply { header, body: hash } =
            self.client_of(&request)?.hash_kv(0).await.map_err(status)?;
        Ok(Response::new(HashResponse { header: convert::header(header), hash: hash.hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> RpcResult<HashKvResponse> {
        let client = self.client_of(&request)?;
        let Reply { header, body: hash } =
            client.hash_kv(request.get_ref().revision).await.map_err(status)?;
        Ok(Response::new(HashKvResponse {
            header: convert::header(header),
            hash: hash.hash,
            compact_revision: hash.compacted,
            hash_revision: hash.revision,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> RpcResult<Self::SnapshotStream> {
        let client = self.client_of(&request)?;
        let (header, snapshot) = stream_snapshot(&client).await.map_err(status)?;

        let parts = stream::unfold(snapshot, move |mut snapshot| async move {
            let block = snapshot.next().await?.map_err(status);
            Some((block.map(|block| blob_message(header, block.bytes, block.remaining)), snapshot))
        });
        Ok(Response::new(Box::pin(parts)))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> RpcResult<MoveLeaderResponse> {
        let client = self.client_of(&request)?;
        let to = NodeId(request.into_inner().target_id);

        // Only administrators may learn which member is the leader.
        client.may_perform(AdminAction::MoveLeader(to)).await.map_err(status)?;

        let info = client.info().await.map_err(status)?.body;
        if info.leader != Some(info.member) {
            return Err(Status::failed_precondition(text::NOT_LEADER));
        }

        client.move_leader(Some(to)).await.map_err(|error| match error {
            Error::Rejected(
                Rejection::InvalidMemberChange { .. } | Rejection::MemberNotFound { .. },
            ) => Status::failed_precondition(text::BAD_TRANSFEREE),
            other => status(other),
        })?;
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn downgrade(&self, request: Request<DowngradeRequest>) -> RpcResult<DowngradeResponse> {
        self.client_of(&request)?.may_manage().await.map_err(status)?;
        Err(Status::failed_precondition("raft-kv does not support downgrades; nothing was changed"))
    }
}

fn blob_message(header: Header, blob: Bytes, remaining_bytes: u64) -> SnapshotResponse {
    SnapshotResponse {
        header: convert::header(header),
        remaining_bytes,
        blob,
        version: ETCD_CLUSTER_VERSION.into(),
    }
}

#[cfg(test)]
mod tests;
