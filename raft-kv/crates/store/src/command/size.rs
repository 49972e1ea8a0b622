//! Estimates of the encoded size of commands, in bytes, without encoding them. They are never much
//! too low.

use bytes::Bytes;
use raft_kv_types::{
    Annotation, AuthChange, Compare, CompareTarget, Incarnation, KeyRange, LeaseId, NodeId,
    PasswordHash, PointChange, PutRequest, TrustChange, Txn, TxnOp,
};

use super::proposal::Origin;
use super::{Command, RetentionChange};

impl Origin {
    /// An estimate of what the origin adds to the [size](Command::size) of its command, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 32;
        let annotation = |it: &Annotation| {
            FIXED + it.reason.len() + it.common_name.len() + it.user.len() + it.on_behalf_of.len()
        };
        self.node.map_or(0, |_| size_of::<NodeId>())
            + self.user().map_or(0, |name| FIXED + name.len())
            + self.annotation.as_deref().map_or(0, annotation)
    }
}

impl Command {
    /// An estimate of the encoded size, in bytes, without encoding the command. It is never much
    /// too low.
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        FIXED
            + match self {
                Self::Put(request) => put_size(request),
                Self::Delete(request) => range_size(&request.range),
                Self::Txn(request) => txn_size(request),
                Self::LeaseExpire { ids, .. } => ids.len() * size_of::<LeaseId>(),
                Self::MemberUpdate(record) => record.name.len() + record.addr.len(),
                Self::Trust(change) => trust_change_size(change),
                Self::Auth(change) => auth_change_size(change),
                Self::Point(change) => point_change_size(change),
                Self::Retention(RetentionChange::Options { member, .. }) => member.len(),
                Self::Undo(request) => range_size(&request.range),
                Self::RaiseClusterVersion { counted, .. } => {
                    counted.len() * size_of::<(NodeId, Incarnation)>()
                }
                #[cfg(any(test, feature = "test-hooks"))]
                Self::FutureCommand { .. } => 0,
                Self::Compact { .. }
                | Self::LeaseGrant { .. }
                | Self::SessionLeaseGrant { .. }
                | Self::LeaseRevoke { .. }
                | Self::Alarm(_)
                | Self::Quota { .. }
                | Self::Retention(_)
                | Self::Noop
                | Self::RecordBackup { .. }
                | Self::RecordIncarnation { .. } => 0,
                Self::ResetFence { key } => key.len(),
            }
    }
}

fn trust_change_size(change: &TrustChange) -> usize {
    match change {
        TrustChange::Rotate { authority, .. } => {
            let via: usize = authority.via.iter().map(Bytes::len).sum();
            let other = authority.key.as_ref().map_or(0, |key| key.0.len());
            authority.root.len()
                + via
                + other
                + authority.cross.as_ref().map_or(0, Bytes::len)
                + 128
        }
        TrustChange::Settle { tokens, .. } => {
            tokens.iter().map(|(id, new)| id.len() + new.0.len() + 8).sum()
        }
        TrustChange::Issue { node, .. } => {
            node.name.len() + node.issued_for.user_name().len() + node.token.len() + 256
        }
        TrustChange::Confirmed { nodes, .. } => nodes.len() * 40 + 8,
        TrustChange::VerifiedCertificates { nodes } => {
            nodes.iter().map(|(_, serial)| serial.len() + 12).sum()
        }
        TrustChange::Failed { error, .. } => error.len(),
        TrustChange::TokenCreate { id, token, .. } => {
            let texts = id.len() + token.issued_for.user_name().len() + token.label.len();
            texts + token.secret.0.len() + 64
        }
        TrustChange::TokenRotate { id, secret, .. } => id.len() + secret.0.len(),
        TrustChange::ObjectKey { key, .. } => key.0.len(),
        TrustChange::TokenRevoke { id } => id.len(),
        TrustChange::Purge(purge) => purge
            .remove
            .iter()
            .chain(&purge.keep)
            .chain(&purge.keep_users)
            .map(|name| name.len() + 4)
            .sum(),
        TrustChange::KeyActivate { token_key, .. } => token_key.0.len(),
        TrustChange::Unlock { key, .. } => key.as_ref().map_or(0, |key| key.0.len()),
        TrustChange::Reseal { items } => {
            items.iter().map(|item| item.old.0.len() + item.new.0.len() + 256).sum()
        }
        TrustChange::KeyStored { .. }
        | TrustChange::KeyNext { .. }
        | TrustChange::KeySettle { .. }
        | TrustChange::Reissue { .. }
        | TrustChange::Abort { .. }
        | TrustChange::NodeRemove { .. }
        | TrustChange::NodeRole { .. }
        | TrustChange::Readmit { .. }
        | TrustChange::MemberRequest { .. }
        | TrustChange::RemoveExpired { .. } => 0,
    }
}

fn point_change_size(change: &PointChange) -> usize {
    match change {
        PointChange::Create { name, author, comment, .. } => {
            name.len() + author.len() + comment.len()
        }
        PointChange::Remove { name } | PointChange::RemoveSchedule { name } => name.len(),
        PointChange::SetSchedule(schedule) => schedule.name.len(),
        PointChange::ExpirePoints { .. } => 0,
        PointChange::Rollback { point, prefix, author, .. } => {
            point.len() + prefix.as_ref().map_or(0, Bytes::len) + author.len()
        }
    }
}

fn hash_size(hash: &PasswordHash) -> usize {
    match hash {
        PasswordHash::Clear(hash) => hash.len(),
        PasswordHash::Sealed(hash) => hash.0.len(),
    }
}

fn auth_change_size(change: &AuthChange) -> usize {
    match change {
        AuthChange::Enable { token_key } => token_key.0.len(),
        AuthChange::Disable => 0,
        AuthChange::UserAdd { name, password } | AuthChange::UserPassword { name, password } => {
            name.len() + password.as_ref().map_or(0, hash_size)
        }
        AuthChange::UserDelete { name } => name.len(),
        AuthChange::UserGrant { name, role } | AuthChange::UserRevoke { name, role } => {
            name.len() + role.len()
        }
        AuthChange::RoleAdd { role } | AuthChange::RoleDelete { role } => role.len(),
        AuthChange::RoleGrant { role, permission } => role.len() + range_size(&permission.range),
        AuthChange::RoleRevoke { role, range } => role.len() + range_size(range),
    }
}

/// The maximum size of the lengths and numbers in one operation, in bytes.
const OPERATION_FIXED: usize = 128;

fn range_size(range: &KeyRange) -> usize {
    range.key.len() + range.end.len()
}

fn put_size(request: &PutRequest) -> usize {
    request.key.len() + request.value.len()
}

fn txn_size(request: &Txn) -> usize {
    let compare = |compare: &Compare| {
        let value = if let CompareTarget::Value(value) = &compare.target { value.len() } else { 0 };
        OPERATION_FIXED + range_size(&compare.range) + value
    };
    let operation = |operation: &TxnOp| {
        OPERATION_FIXED
            + match operation {
                TxnOp::Range(request) => range_size(&request.range),
                TxnOp::Put(request) => put_size(request),
                TxnOp::Delete(request) => range_size(&request.range),
                TxnOp::Txn(request) => txn_size(request),
            }
    };
    let compares: usize = request.compares.iter().map(compare).sum();
    let operations: usize = request.success.iter().chain(&request.failure).map(operation).sum();
    compares + operations
}
