//! Validates changes of the certificate authority, and passes each to the module that applies it.

use raft_kv_types::error::Rejection;
use raft_kv_types::{Role, TrustChange};

use super::sealing::check_key;
use super::{nodes, purge, rotation, sealing, tokens, trusted};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;

/// Applies a change.
pub fn change(batch: &mut ApplyBatch, change: &TrustChange) -> Result<CommandResponse, ApplyError> {
    for secret in sealing::secrets_of(change) {
        match change {
            // Resealing may use a stolen key: it reveals nothing new, and one data key rotation
            // must finish before the next can begin.
            TrustChange::Reseal { .. } => sealing::check_key_in_use(batch, secret)?,
            _ => check_key(batch, secret)?,
        }
    }

    let gives_access = matches!(
        change,
        TrustChange::Issue { renewal: false, .. }
            | TrustChange::TokenCreate { .. }
            | TrustChange::NodeRole { role: Role::Manager, .. }
    );
    if gives_access && trusted(batch.view())?.trusts_stolen_root() {
        let why = "no node or token is added while a stolen root is being replaced; wait for that \
                   with `raft-kv ca status --watch`, and try again";
        return Err(Rejection::invalid("request", why).into());
    }

    batch.cache.node_checks.clear();
    let mut response = CommandResponse::Done;
    match change {
        TrustChange::Rotate { id, authority, deadline, stolen, now } => {
            rotation::rotate(batch, *id, authority, *deadline, *stolen, *now)
        }
        TrustChange::Reissue { id } => rotation::reissue(batch, *id),
        TrustChange::StopWaiting { id, now } => rotation::stop_waiting(batch, *id, *now),
        TrustChange::Abort { deadline, now } => rotation::abort(batch, *deadline, *now),
        TrustChange::Settle { id, tokens, now } => rotation::settle(batch, *id, tokens, *now),
        TrustChange::Issue { node, renewal, now } => nodes::issue(batch, node, *renewal, *now),
        TrustChange::VerifiedCertificates { nodes } => nodes::verified_certificates(batch, nodes),
        TrustChange::Confirmed { nodes, now } => nodes::confirmed(batch, nodes, *now),
        TrustChange::RevokeEarlier { id, key, now } => {
            nodes::revoke_earlier(batch, *id, *key, *now)
        }
        TrustChange::Failed { id, error } => nodes::failed(batch, *id, error),
        TrustChange::TokenCreate { id, token, now } => tokens::create(batch, id, token, *now),
        TrustChange::TokenRotate { id, secret, now } => tokens::rotate(batch, id, secret, *now),
        TrustChange::TokenRevoke { id } => tokens::revoke(batch, id),
        TrustChange::NodeRemove { id, now } => nodes::remove(batch, *id, *now),
        TrustChange::NodeRole { id, role } => nodes::set_role(batch, *id, *role),
        TrustChange::Readmit { id, until } => nodes::readmit(batch, *id, *until),
        TrustChange::RemoveExpired { now } => nodes::remove_expired(batch, *now),
        TrustChange::KeyNext { id, now } => sealing::next(batch, *id, *now),
        TrustChange::KeyStored { id, node } => sealing::stored(batch, *id, *node),
        TrustChange::KeyActivate { id, token_key } => sealing::activate(batch, *id, token_key),
        TrustChange::Reseal { items } => sealing::reseal(batch, items),
        TrustChange::KeySettle { id } => sealing::settle(batch, *id),
        TrustChange::Unlock { key, version } => sealing::unlock(batch, key, *version),
        TrustChange::MemberRequest { .. } => Ok(()),
        TrustChange::ObjectKey { number, key } => sealing::add_object_key(batch, *number, key),
        TrustChange::Purge { purge: wanted, absent } => {
            nodes::exclude_absent(batch, absent)?;
            let sender = batch.command.sender.unwrap_or(batch.command.proposer);
            purge::purge(batch, wanted, sender, None)
                .map(|report| response = CommandResponse::Purged(report.into()))
        }
    }?;

    batch.output.trust_changed = true;
    Ok(response)
}

/// Rejects a change that exceeds a limit.
pub fn validate(change: &TrustChange) -> Result<(), Rejection> {
    match change {
        TrustChange::Rotate { authority, .. } => rotation::validate(authority),
        TrustChange::Settle { tokens, .. } if tokens.len() > crate::limits::MAX_JOIN_TOKENS => {
            Err(Rejection::invalid("tokens", "there are more than the limit"))
        }
        TrustChange::Issue { node, .. } => nodes::validate(node),
        TrustChange::Purge { purge: wanted, .. } => purge::validate(wanted),
        TrustChange::VerifiedCertificates { nodes }
            if nodes.len() > crate::limits::MAX_VERIFIED_NODES_PER_CHANGE =>
        {
            Err(Rejection::invalid("nodes", "there are too many for one change"))
        }
        TrustChange::Confirmed { nodes, .. }
            if nodes.len() > crate::limits::MAX_VERIFIED_NODES_PER_CHANGE =>
        {
            Err(Rejection::invalid("nodes", "there are too many for one change"))
        }
        TrustChange::Failed { error, .. } if error.len() > crate::limits::MAX_NODE_ERROR_BYTES => {
            Err(Rejection::invalid("error", "it is too long"))
        }
        TrustChange::TokenCreate { id, token, .. } => tokens::validate(id, token),
        TrustChange::TokenRotate { secret, .. }
            if secret.0.len() > crate::limits::MAX_SECRET_BYTES =>
        {
            Err(Rejection::invalid("token secret", "it is too long"))
        }
        TrustChange::KeyActivate { token_key, .. }
            if token_key.0.len() > crate::limits::MAX_SECRET_BYTES =>
        {
            Err(Rejection::invalid("token key", "it is too long"))
        }
        TrustChange::Reseal { .. } | TrustChange::ObjectKey { .. } | TrustChange::Unlock { .. } => {
            sealing::validate(change)
        }
        _ => Ok(()),
    }
}
