//! Nodes with certificates, and revoked nodes.
//!
//! A node is accepted because it has a record, not because it lacks a revocation. Someone who has
//! stolen a root's key can issue a certificate, but cannot create a record. A node's record is
//! removed when its newest certificate expires, and its revocation is removed once its last
//! certificate has expired.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::time::{from_millis, from_seconds, to_seconds, to_seconds_or_max};
use raft_kv_types::{
    CertifiedNode, EarlierCertificate, KeyDigest, NodeId, NodeStanding, Revocation, Role,
    RootDigest, TrustState,
};

use super::records::{ENDS, ends_key, node, node_key, nodes, revocation, revoked_key, trusted};
use super::tokens;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, split_rejection};
use crate::limits::{MAX_AUTH_NAME_BYTES, MAX_EARLIER_CERTIFICATES, MAX_NAME_BYTES, MAX_NODES};
use crate::tables::format::load;
use crate::tables::{StateView, Table};

/// Maximum number of expired records of nodes that one change removes.
const MAX_EXPIRED_NODES_PER_CHANGE: usize = 64;
/// By how much one change may advance the time at which records of nodes expire, in seconds. A
/// member whose clock is ahead for a while can't remove the records of valid certificates.
const MAX_EXPIRY_STEP: i64 = 24 * 3600;
/// The key of the node count, which avoids counting the nodes each time.
const COUNT: &[u8] = b"nodes";
/// The key of the time at which records were last removed because they had expired.
pub const EXPIRY_TIME: &[u8] = b"expiry time";

fn not_found(id: NodeId) -> ApplyError {
    Rejection::ObjectNotFound { what: format!("node {id}; `raft-kv node ls` lists all nodes") }
        .into()
}

pub(super) fn validate(node: &CertifiedNode) -> Result<(), Rejection> {
    let CertifiedNode { id, name, issued_for, serial, token, error, .. } = node;
    if *id == NodeId(0) {
        return Err(Rejection::invalid("node ID", "it must not be 0"));
    }
    if name.len() > MAX_NAME_BYTES
        || issued_for.user_name().len() > MAX_AUTH_NAME_BYTES
        || serial.len() > 20
        || token.len() > MAX_NAME_BYTES
        || !error.is_empty()
    {
        return Err(Rejection::invalid("node", "one of its fields is too long"));
    }
    Ok(())
}

/// Returns the number of nodes, without reading their records.
pub fn node_count(view: &dyn StateView) -> Result<u64, StorageFailure> {
    Ok(load(view, Table::Trust, COUNT)?.unwrap_or(0))
}

pub(super) fn put(batch: &mut ApplyBatch, record: &CertifiedNode) -> Result<(), StorageFailure> {
    match node(batch.view(), record.id)? {
        Some(old) => {
            batch.overlay.remove(Table::Trust, ends_key(to_seconds_or_max(old.expires), old.id))
        }
        None => {
            let count = node_count(batch.view())? + 1;
            batch.overlay.put(Table::Trust, Bytes::from_static(COUNT), &count);
        }
    }
    batch.overlay.put(Table::Trust, node_key(record.id), record);
    batch.overlay.put(Table::Trust, ends_key(to_seconds_or_max(record.expires), record.id), &());
    Ok(())
}

pub(super) fn forget(batch: &mut ApplyBatch, record: &CertifiedNode) -> Result<(), StorageFailure> {
    let count = node_count(batch.view())?.saturating_sub(1);
    batch.overlay.put(Table::Trust, Bytes::from_static(COUNT), &count);
    batch.overlay.remove(Table::Trust, node_key(record.id));
    batch.overlay.remove(Table::Trust, ends_key(to_seconds_or_max(record.expires), record.id));
    Ok(())
}

/// Records a certificate that is about to be issued.
pub(super) fn issue(
    batch: &mut ApplyBatch,
    new: &CertifiedNode,
    renewal: bool,
    now: i64,
) -> Result<(), ApplyError> {
    let trusted = trusted(batch.view())?;
    if trusted.issuing_root().digest != new.issuer {
        let why = "the root was rotated while it was being issued; try again".into();
        return Err(Rejection::CertificateRejected { why }.into());
    }
    if revocation(batch.view(), new.id)?.is_some() {
        return Err(Rejection::NodeRemoved.into());
    }

    remove_expired(batch, now)?;
    // Ignore the record of a member that is only announced: it comes from an interrupted join,
    // whose certificate was never handed out.
    let is_announced = crate::members::is_member(batch.view(), new.id)?
        && !crate::members::has_joined(batch.view(), new.id)?;
    let stored = node(batch.view(), new.id)?;
    let known = if is_announced { None } else { stored };
    match &known {
        Some(known) if !renewal || known.role != new.role => {
            let why =
                "another node has this ID, or the role of the node has changed; try again".into();
            return Err(Rejection::CertificateRejected { why }.into());
        }
        None if renewal && !crate::members::has_joined(batch.view(), new.id)? => {
            let why =
                "the cluster does not know this node; let it join again with `raft-kv enroll`"
                    .into();
            return Err(Rejection::CertificateRejected { why }.into());
        }
        None if node_count(batch.view())? >= MAX_NODES => {
            let why = format!(
                "there are already {MAX_NODES}, which is the limit; remove unused ones with \
                `raft-kv node rm`"
            );
            return Err(Rejection::invalid("nodes", why).into());
        }
        _ => {}
    }

    // An excluded member may have followed the attacker. With a new certificate, it could win an
    // election and replace the cluster's state with the attacker's.
    if new.role.is_member() && known.as_ref().is_some_and(|known| trusted.excludes(known)) {
        let why =
            "this member was excluded by a CA rotation, and must rejoin under a new ID".into();
        return Err(Rejection::CertificateRejected { why }.into());
    }

    // A known node uses a join token when its certificate is no longer trusted. A worker needs no
    // token for that.
    let returning = known.as_ref().filter(|known| {
        !new.token.is_empty() || (known.role == Role::Worker && !trusted.accepts(known.issuer))
    });
    if let Some(known) = returning {
        check_readmission(&trusted, known, now)?;
    }

    if !new.token.is_empty() {
        tokens::take(batch, &new.token, new.role, now)?;
    }

    let verified = known.as_ref().and_then(|known| verified_after_renewal(known, new));
    // A returning node is no longer excluded.
    let verified = verified.filter(|root| returning.is_none() || trusted.accepts(*root));
    let earlier = match &known {
        Some(known) if returning.is_none() => earlier_certificates(known, new.key, now),
        _ => Vec::new(),
    };
    let error = String::new();
    let record = CertifiedNode { earlier, verified, error, readmit: None, ..new.clone() };

    // A repeated request can be applied after the new key's first use. It must not revive the old key.
    let has_same_keys =
        |known: &&CertifiedNode| (known.key, known.previous_key) == (new.key, new.previous_key);
    let replaced = known.as_ref().filter(has_same_keys).and_then(|known| known.replaced);

    let time = batch.entry.authors.time().unwrap_or_default();
    let record = match known {
        // A renewal never changes the node's rights.
        Some(known) => CertifiedNode {
            renewed_by: with_renewal(batch, &known, time)?,
            token: known.token,
            issued_for: known.issued_for,
            enrolled: known.enrolled,
            replaced,
            ..record
        },
        None => CertifiedNode { enrolled: from_millis(time), renewed_by: Vec::new(), ..record },
    };
    Ok(put(batch, &record)?)
}

/// Returns the value of [`CertifiedNode::verified`] once the node `known` has been issued the
/// certificate `new`.
fn verified_after_renewal(known: &CertifiedNode, new: &CertifiedNode) -> Option<RootDigest> {
    // A verification under another root does not count for the new certificate. After a crash, the
    // node may have lost the new certificate and present the previous certificate again.
    if known.issuer != new.issuer {
        return Some(known.issuer);
    }

    // If the node renews with its newest certificate, it has left any earlier root, even though no
    // listener may have reported that. It must not be excluded together with that root.
    let has_newest_certificate = new.previous_key == Some(known.key);
    known.verified.filter(|root| *root == known.issuer || !has_newest_certificate)
}

/// Returns the certificates that the node `known` may still use after it has been issued a
/// certificate for `new_key`.
fn earlier_certificates(
    known: &CertifiedNode,
    new_key: KeyDigest,
    now: i64,
) -> Vec<EarlierCertificate> {
    if known.role != Role::Client {
        return Vec::new();
    }

    let CertifiedNode { key, issuer, issued, .. } = *known;
    let renewed = known.expires.map(|expires| EarlierCertificate { key, issuer, issued, expires });
    let all = renewed.into_iter().chain(known.earlier.iter().copied());

    // A repeated request has the same key as the certificate that it replaces.
    all.filter(|earlier| earlier.key != new_key && to_seconds(earlier.expires) >= now)
        .take(MAX_EARLIER_CERTIFICATES)
        .collect()
}

/// Checks that a caller with `key` may revoke the earlier certificates in `record`.
pub fn check_revocation(record: &CertifiedNode, key: KeyDigest) -> Result<(), Rejection> {
    if record.role != Role::Client {
        return Err(Rejection::NotAllowed { role: record.role.to_string() });
    }
    if record.key != key {
        let why = "only a client's newest certificate can revoke its other certificates".into();
        return Err(Rejection::CertificateRejected { why });
    }
    Ok(())
}

/// Revokes all certificates of the client `id` except its newest, whose `key` it has presented.
pub(super) fn revoke_earlier(
    batch: &mut ApplyBatch,
    id: NodeId,
    key: KeyDigest,
    now: i64,
) -> Result<(), ApplyError> {
    let record = node(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    check_revocation(&record, key)?;

    batch.revoked |= !record.earlier.is_empty();
    put(batch, &CertifiedNode { earlier: Vec::new(), ..record })?;

    // The previous key would otherwise be accepted until a listener reports the newest key.
    confirmed(batch, &[(id, key)], now)
}

/// Revokes the earlier certificates of all clients, because an attacker may hold their keys.
pub(super) fn revoke_all_earlier(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    for record in nodes(batch.view())?.into_iter().filter(|record| !record.earlier.is_empty()) {
        put(batch, &CertifiedNode { earlier: Vec::new(), ..record })?;
    }
    Ok(())
}

/// Adds the current proposer to [`CertifiedNode::renewed_by`].
fn with_renewal(
    batch: &ApplyBatch,
    known: &CertifiedNode,
    time: i64,
) -> Result<Vec<(NodeId, i64)>, StorageFailure> {
    let this = (batch.command.proposer != known.id).then_some((batch.command.proposer, time));
    let mut last = BTreeMap::new();
    for (member, at) in known.renewed_by.iter().copied().chain(this) {
        let member =
            if crate::members::is_member(batch.view(), member)? { member } else { NodeId(0) };
        last.entry(member).and_modify(|last: &mut i64| *last = at.max(*last)).or_insert(at);
    }
    Ok(last.into_iter().collect())
}

/// Rejects a node that was excluded by a CA rotation and has not been readmitted.
///
/// If the node's root is still trusted, its certificate has merely expired, and a join token is
/// sufficient. Otherwise, that root's key was compromised, and an attacker who controls the machine
/// may also know a current join token. In that case, an operator must explicitly readmit the node.
pub fn check_readmission(
    trusted: &TrustState,
    known: &CertifiedNode,
    now: i64,
) -> Result<(), Rejection> {
    if !trusted.excludes(known) || known.readmit.is_some_and(|until| to_seconds(until) > now) {
        return Ok(());
    }
    let why = format!(
        "the root was replaced without this node; run `raft-kv node readmit {}` on a member, then \
         try again",
        known.id
    );
    Err(Rejection::CertificateRejected { why })
}

/// Records which certificates listeners have verified.
///
/// This can be delayed. In the meantime the node may have been issued another certificate under the
/// same root, for example when a rotation was aborted, and may not have received it yet.
pub(super) fn verified_certificates(
    batch: &mut ApplyBatch,
    seen: &[(NodeId, Bytes)],
) -> Result<(), ApplyError> {
    for (id, serial) in seen {
        let is_newly_verified = |record: &CertifiedNode| {
            record.serial == *serial && record.verified != Some(record.issuer)
        };
        if let Some(record) = node(batch.view(), *id)?.filter(is_newly_verified) {
            put(batch, &CertifiedNode { verified: Some(record.issuer), ..record })?;
        }
    }
    Ok(())
}

/// Records that nodes are using the keys of their newest certificates, so that no other key can
/// renew them.
pub(super) fn confirmed(
    batch: &mut ApplyBatch,
    seen: &[(NodeId, KeyDigest)],
    now: i64,
) -> Result<(), ApplyError> {
    let trusted = trusted(batch.view())?;
    for (id, key) in seen {
        let Some(mut record) =
            node(batch.view(), *id)?.filter(|record| record.is_confirmed_by(key))
        else {
            continue;
        };
        if record.is_unconfirmed() {
            record.replaced = Some(from_seconds(now));
            // Outside of a rotation nothing else records that the node has left its previous root.
            if trusted.rotation.is_none() {
                record.verified = record.verified.and(Some(record.issuer));
            }
        }
        put(batch, &CertifiedNode { is_restored: false, ..record })?;
    }
    Ok(())
}

/// Stops accepting certificates that were issued after the backup for nodes that are excluded. Such
/// a certificate may have a trusted root, and would let its node return without being readmitted.
pub(super) fn reject_later_keys_of_excluded(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let trusted = trusted(batch.view())?;
    for record in nodes(batch.view())? {
        if record.is_restored && trusted.excludes(&record) {
            put(batch, &CertifiedNode { is_restored: false, ..record })?;
        }
    }
    Ok(())
}

/// Excludes the members that did not respond when a purge began.
pub(super) fn exclude_absent(
    batch: &mut ApplyBatch,
    absent: &[NodeId],
) -> Result<(), StorageFailure> {
    for id in absent {
        if let Some(record) = node(batch.view(), *id)? {
            put(batch, &CertifiedNode { has_missed_purge: true, ..record })?;
        }
    }
    Ok(())
}

pub(super) fn failed(batch: &mut ApplyBatch, id: NodeId, error: &str) -> Result<(), ApplyError> {
    let record = node(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    Ok(put(batch, &CertifiedNode { error: error.into(), ..record })?)
}

/// Removes and revokes a node that is not a member.
pub(super) fn remove(batch: &mut ApplyBatch, id: NodeId, now: i64) -> Result<(), ApplyError> {
    if crate::members::is_member(batch.view(), id)? {
        let why = "can only be removed with `raft-kv member rm`";
        return Err(Rejection::InvalidMemberChange { id, why: why.into() }.into());
    }
    remove_expired(batch, now)?;
    let record = node(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    revoke(batch, &record)?;
    Ok(())
}

pub(super) fn revoke(batch: &mut ApplyBatch, record: &CertifiedNode) -> Result<(), StorageFailure> {
    forget(batch, record)?;
    batch.revoked = true;
    let revoked = Revocation {
        until: to_seconds_or_max(record.expires),
        role: record.role,
        name: record.name.clone(),
    };
    batch.overlay.put(Table::Trust, revoked_key(record.id), &revoked);
    batch.overlay.put(Table::Trust, ends_key(revoked.until, record.id), &());
    Ok(())
}

/// Rejects a command whose node is not accepted at this position in the log.
pub fn admit(batch: &mut ApplyBatch, id: NodeId) -> Result<(), ApplyError> {
    let known = match batch.cache.node_checks.get(&id) {
        Some(known) => known.clone(),
        None => {
            let known = split_rejection(check_node(batch.view(), id))?;
            batch.cache.node_checks.insert(id, known.clone());
            known
        }
    };
    Ok(known?)
}

/// Rejects a command of a member that was removed after it had proposed the command.
pub fn admit_proposer(batch: &ApplyBatch) -> Result<(), ApplyError> {
    if revocation(batch.view(), batch.command.proposer)?.is_some() {
        let why = "the member that has received this request was removed from the cluster".into();
        return Err(Rejection::CertificateRejected { why }.into());
    }
    Ok(())
}

/// Whether a node with a valid certificate chain may connect, and with which role. Called in every
/// handshake.
pub fn standing(view: &dyn StateView, id: NodeId) -> Result<NodeStanding, StorageFailure> {
    if revocation(view, id)?.is_some() {
        return Ok(NodeStanding::Removed);
    }
    if crate::members::has_joined(view, id)? {
        let record = node(view, id)?;
        if record.as_ref().is_some_and(|record| record.has_missed_purge) {
            return Ok(NodeStanding::Excluded);
        }
        let role = record.map(|node| node.role).filter(|role| role.is_member());
        return Ok(NodeStanding::Known(role.unwrap_or(Role::Manager)));
    }
    Ok(node(view, id)?.map_or(NodeStanding::Unknown, |node| NodeStanding::Known(node.role)))
}

/// Checks that a node may send commands: it must be known, and certificates from its root must
/// still be accepted.
///
/// The newest certificate counts even if it has never been seen, because the node may be using it
/// right now, and the handshake already rejects an older certificate from a stolen root.
pub fn check_node(view: &dyn StateView, id: NodeId) -> Result<(), ApplyError> {
    let bad = |why: &str| Err(Rejection::CertificateRejected { why: why.into() }.into());
    match node(view, id)? {
        // A removed node has no record, so its revocation need not be checked.
        Some(record) => match trusted(view)?.accepts(record.issuer) {
            true => Ok(()),
            false => bad("the root of this node's certificate was replaced; renew the certificate"),
        },
        None if standing(view, id)? == NodeStanding::Known(Role::Manager) => Ok(()),
        None => {
            bad("this node was removed from the cluster, or never joined it; let it join again")
        }
    }
}

/// Revokes the certificate of a member that was removed from the cluster.
pub(crate) fn revoke_member(
    batch: &mut ApplyBatch,
    id: NodeId,
    name: &str,
) -> Result<(), StorageFailure> {
    batch.output.trust_changed = true;
    match node(batch.view(), id)? {
        Some(record) if name.is_empty() => revoke(batch, &record),
        // A member may have been renamed.
        Some(record) => revoke(batch, &CertifiedNode { name: name.into(), ..record }),
        None if revocation(batch.view(), id)?.is_some() => Ok(()),
        None => {
            let revoked = Revocation { until: i64::MAX, role: Role::Manager, name: name.into() };
            batch.revoked = true;
            batch.overlay.put(Table::Trust, revoked_key(id), &revoked);
            Ok(())
        }
    }
}

/// Revokes all remaining nodes with the role manager. They had certificates but had not become
/// members.
pub(crate) fn revoke_remaining_managers(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    batch.output.trust_changed = true;
    for record in nodes(batch.view())?.into_iter().filter(|record| record.role.is_member()) {
        revoke(batch, &record)?;
    }
    Ok(())
}

/// Stores the certificate record of the only member of a new epoch.
pub(crate) fn store_epoch_member(
    batch: &mut ApplyBatch,
    record: &CertifiedNode,
) -> Result<(), StorageFailure> {
    batch.output.trust_changed = true;
    put(batch, record)
}

pub(super) fn set_role(batch: &mut ApplyBatch, id: NodeId, role: Role) -> Result<(), ApplyError> {
    let record = node(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    if crate::members::is_member(batch.view(), id)? {
        let why =
            "is a member, which always has the role manager; remove it from the cluster first";
        return Err(Rejection::InvalidMemberChange { id, why: why.into() }.into());
    }
    put(batch, &CertifiedNode { role, ..record })?;
    Ok(count_as_new(batch, id)?)
}

/// Treats a node as if it had just joined, because an operator would no longer recognize it.
pub(crate) fn count_as_new(batch: &mut ApplyBatch, id: NodeId) -> Result<(), StorageFailure> {
    let enrolled = from_millis(batch.entry.authors.time().unwrap_or_default());
    node(batch.view(), id)?
        .map_or(Ok(()), |record| put(batch, &CertifiedNode { enrolled, ..record }))
}

pub(super) fn readmit(batch: &mut ApplyBatch, id: NodeId, until: i64) -> Result<(), ApplyError> {
    let record = node(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    Ok(put(batch, &CertifiedNode { readmit: Some(from_seconds(until)), ..record })?)
}

/// Removes a limited number of records that expired before `now`. The records of members are kept.
pub(super) fn remove_expired(batch: &mut ApplyBatch, now: i64) -> Result<(), ApplyError> {
    let before: Option<i64> = load(batch.view(), Table::Trust, EXPIRY_TIME)?;
    // A proposer's clock may be wrong, so move the time only by a bounded step. A clock that is far
    // behind must not stop the removals either.
    let near = |before: i64| {
        now.clamp(before.saturating_sub(MAX_EXPIRY_STEP), before.saturating_add(MAX_EXPIRY_STEP))
    };
    let now = before.map_or(now, near);
    batch.overlay.put(Table::Trust, Bytes::from_static(EXPIRY_TIME), &now);

    let mut expired = Vec::new();
    for pair in batch.view().scan(Table::Trust, ENDS, Some(&ends_key(now, NodeId(0)))) {
        let (key, _) = pair?;
        let id: [u8; 8] = key[key.len() - 8..].try_into().expect("keys have an ID at their end");
        expired.push((key, NodeId(u64::from_be_bytes(id))));
        if expired.len() == MAX_EXPIRED_NODES_PER_CHANGE {
            break;
        }
    }

    for (key, id) in expired {
        if crate::members::is_member(batch.view(), id)? {
            // The member may renew its certificate, which adds a new key to the expiry index.
            batch.overlay.remove(Table::Trust, key);
            continue;
        }

        if let Some(record) =
            node(batch.view(), id)?.filter(|record| to_seconds_or_max(record.expires) < now)
        {
            forget(batch, &record)?;
        }
        if revocation(batch.view(), id)?.is_some_and(|revoked| revoked.until < now) {
            batch.overlay.remove(Table::Trust, revoked_key(id));
        }
        batch.overlay.remove(Table::Trust, key);
    }
    Ok(())
}

/// Returns all nodes with a valid certificate at `now` that have not been verified with a
/// certificate of `target`.
pub(super) fn pending_nodes(
    view: &dyn StateView,
    target: RootDigest,
    aborting: bool,
    now: i64,
) -> Result<Vec<CertifiedNode>, StorageFailure> {
    let moved = |record: &CertifiedNode| match record.verified {
        Some(verified) => verified == target,
        // If a rotation is aborted, nodes that never switched need not be verified again.
        None => aborting && record.issuer == target,
    };

    let member = |id| crate::members::is_member(view, id);
    let mut behind = Vec::new();
    for record in nodes(view)? {
        if (!moved(&record) || record.issuer != target)
            && (to_seconds_or_max(record.expires) > now || member(record.id)?)
        {
            behind.push(record);
        }
    }
    Ok(behind)
}
