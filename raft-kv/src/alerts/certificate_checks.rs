//! The leader's checks of certificates and CA rotations. They read the record of every node, so they
//! run less often than the other checks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::join_all;
use raft_kv_store::read;
use raft_kv_types::{AlertKind, CaStatus, CertifiedNode, KeyDigest};

use crate::internal_limits::{
    ALERT_CHECK_INTERVAL, MAX_EARLIER_CERTIFICATES, MAX_SEPARATE_NODE_ALERTS,
};
use crate::member::health::alert_list::Finding;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::requests::context::Service;
use crate::text::named;

/// An alert about a certificate is raised in the last fifth of its lifetime.
const NOTICE_DIVISOR: u32 = 5;
/// How long before the CA expires an alert is raised. The notice is long because an operator must
/// replace the CA manually, and every node then needs a new certificate.
const CA_NOTICE: Duration = Duration::from_secs(30 * 24 * 3600);
/// A rotation that is still waiting for nodes after this long needs an operator's attention.
const LONG_ROTATION: Duration = Duration::from_secs(3600);

/// Runs one round of the task that performs these checks.
pub(super) async fn round(service: &Service) -> RoundResult {
    let member = &service.member;
    let mut leadership = member.runtime.leadership();
    leadership.mark_unchanged();
    if !member.leads() {
        return Ok(NextRound::on_change(leadership, Duration::MAX));
    }

    // A member that does not respond is skipped, because another alert reports that.
    let members = member.read(read::members)?;
    let queries = members.iter().map(|listed| member.earlier_keys_in_use_on(listed.record.id));
    let in_use = join_all(queries).await.into_iter().flatten().flatten().collect();

    let status = service.ca_status()?;
    let mut expiring = expiring_certificates(&status, &in_use);
    expiring.extend(expiring_ca(&status));

    let now = Instant::now();
    member.alerts.report(AlertKind::CertificateExpires, expiring, now);
    member.alerts.report(AlertKind::CaRotationBlocked, blocked_rotation(&status), now);
    member.alerts.report(AlertKind::BackupOutdated, outdated_backup(&status), now);
    Ok(NextRound::on_change(leadership, ALERT_CHECK_INTERVAL))
}

fn blocked_rotation(status: &CaStatus) -> Option<Finding> {
    let age = status.now.duration_since(status.rotation.as_ref()?.started).unwrap_or_default();
    let pending = status.pending.len();
    let is_blocked = status.is_blocked() || (age >= LONG_ROTATION && pending > 0);

    let text = format!("a CA rotation waits for {pending} nodes; `raft-kv ca status` lists them");
    is_blocked.then(|| Finding::about_cluster(text))
}

fn outdated_backup(status: &CaStatus) -> Option<Finding> {
    let text = "the root was replaced after the last backup, so no node would trust a cluster that \
                is restored from it; run `raft-kv backup create` with a key";
    status.is_backup_outdated().then(|| Finding::about_cluster(text))
}

/// Finds the nodes whose certificates will soon stop working. `in_use` contains the keys of the
/// earlier certificates that clients are still using.
fn expiring_certificates(status: &CaStatus, in_use: &BTreeSet<KeyDigest>) -> Vec<Finding> {
    let check = |node| {
        let text =
            missed_renewal(node, status.now).or_else(|| missed_reload(node, in_use, status.now))?;
        Some(Finding::new(node.id, text))
    };
    let each: Vec<Finding> = status.nodes.iter().filter_map(check).collect();
    if each.len() <= MAX_SEPARATE_NODE_ALERTS {
        return each;
    }

    let text = format!(
        "{} certificates expire soon, or were renewed but not reloaded; `raft-kv node ls` lists all \
         nodes",
        each.len()
    );
    vec![Finding::new("certificates", text)]
}

/// Describes the node's newest certificate if it should already have been renewed. An expired
/// certificate matters only for a member, because any other node may no longer exist.
fn missed_renewal(node: &CertifiedNode, now: SystemTime) -> Option<String> {
    let expires = node.expires?;
    if expires <= now && !node.role.is_member() {
        return None;
    }

    let hours = hours_left_near_end(node.issued, expires, now)?;
    let (role, name) = (node.role, named(&node.name, node.id));
    Some(format!("the certificate of {role} {name} expires in {hours} h and was not renewed"))
}

/// Describes an earlier certificate that the client is still using, if it is about to expire or to
/// drop out of the client's record.
fn missed_reload(
    node: &CertifiedNode,
    in_use: &BTreeSet<KeyDigest>,
    now: SystemTime,
) -> Option<String> {
    let (position, oldest_in_use) =
        node.earlier.iter().enumerate().rfind(|(_, earlier)| in_use.contains(&earlier.key))?;
    let renewals_left = MAX_EARLIER_CERTIFICATES.saturating_sub(position);

    let end = match hours_left_near_end(oldest_in_use.issued, oldest_in_use.expires, now) {
        Some(hours) => format!("expires in {hours} h"),
        None if renewals_left <= MAX_EARLIER_CERTIFICATES / NOTICE_DIVISOR as usize => {
            format!("will be revoked after {renewals_left} more renewals")
        }
        None => return None,
    };
    Some(format!(
        "client {} still uses an earlier certificate, which {end}; reload or restart the program",
        named(&node.name, node.id)
    ))
}

/// The whole hours until a certificate expires, if it is in the last part of its lifetime.
fn hours_left_near_end(issued: SystemTime, expires: SystemTime, now: SystemTime) -> Option<u64> {
    let left = expires.duration_since(now).unwrap_or_default();
    let lifetime = expires.duration_since(issued).unwrap_or_default();
    (left < lifetime / NOTICE_DIVISOR).then_some(left.as_secs() / 3600)
}

/// Finds a CA that expires soon. Renewals do not help then, because no certificate
/// outlives the CA.
fn expiring_ca(status: &CaStatus) -> Option<Finding> {
    let left = status.expires.duration_since(status.now).unwrap_or_default();
    let days = left.as_secs() / (24 * 3600);
    let text = format!(
        "the cluster's CA certificate expires in {days} days, and so do all certificates that it \
         has issued; replace it with `raft-kv ca rotate`"
    );
    (left < CA_NOTICE).then(|| Finding::new("ca", text))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::ext::CertifiedNodeExt;
    use raft_kv_types::time::from_seconds;
    use raft_kv_types::{EarlierCertificate, NodeId, Role, RootDigest};

    use super::*;

    #[test]
    fn alert_covers_the_last_fifth_of_a_certificate() {
        let check = |role, now, expect: bool| {
            let mut node = CertifiedNode::new(NodeId(1), role, "one", RootDigest([0; 32]));
            node.expires = Some(from_seconds(1000));
            let status =
                CaStatus { nodes: vec![node], now: from_seconds(now), ..Default::default() };
            assert_eq!(
                expiring_certificates(&status, &BTreeSet::new()).len(),
                usize::from(expect),
                "{role} at {now}"
            );
        };
        check(Role::Worker, 799, false);
        check(Role::Worker, 801, true);
        check(Role::Worker, 1001, false);
        check(Role::Manager, 1001, true);
    }

    #[test]
    fn alert_covers_an_earlier_certificate_only_while_it_is_in_use() {
        let earlier = |number| EarlierCertificate {
            key: KeyDigest([number; 32]),
            issuer: RootDigest::default(),
            issued: from_seconds(0),
            expires: from_seconds(1000),
        };
        let mut node = CertifiedNode::new(NodeId(1), Role::Client, "one", RootDigest::default());
        node.earlier = (0..MAX_EARLIER_CERTIFICATES as u8).map(earlier).collect();

        let check = |now, in_use: &[u8], expected: Option<&str>| {
            let nodes = vec![node.clone()];
            let status = CaStatus { nodes, now: from_seconds(now), ..Default::default() };
            let in_use = in_use.iter().map(|number| earlier(*number).key).collect();
            let text = expiring_certificates(&status, &in_use).pop().map(|finding| finding.text);
            match (&text, expected) {
                (Some(text), Some(expected)) => assert!(text.contains(expected), "{text}"),
                _ => assert_eq!(text.as_deref(), expected),
            }
        };
        check(799, &[0], None);
        check(801, &[0], Some("expires in 0 h"));
        check(801, &[], None);
        check(1, &[12], None);
        check(1, &[0, 13], Some("will be revoked after 3 more renewals"));
    }

    #[test]
    fn alert_for_the_ca_begins_30_days_before_it_expires() {
        let alert = |days: i64| {
            let (now, expires) = (from_seconds(0), from_seconds(days * 24 * 3600));
            expiring_ca(&CaStatus { now, expires, ..Default::default() })
                .map(|finding| finding.text)
        };
        assert_eq!(alert(30), None);
        assert!(
            alert(29).unwrap().contains("in 29 days") && alert(-1).unwrap().contains("in 0 days")
        );
    }
}
