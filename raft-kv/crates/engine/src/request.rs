//! Requests from local clients and their responses, and the limits checked when a request arrives.

use std::time::Duration;

use raft_kv_store::{
    Command, CommandResponse, Origin, Proposal, validate, validate_member, validate_repeatable,
};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{ConfChange, LeaseId, LeaseStatus, NodeId, Revision, Term, TrustChange};

use crate::limits;

/// Identifies a request within this process until it is answered.
pub type Ticket = u64;

/// A request from a local client, with its ticket and deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalRequest {
    /// The ticket that the response carries.
    pub ticket: Ticket,
    /// When the request times out, on the loop's clock.
    pub deadline: Duration,
    /// The request.
    pub request: NodeRequest,
}

/// A request to the node.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(clippy::large_enum_variant)] // Nearly all requests are commands.
pub enum NodeRequest {
    /// Apply a command to the store.
    Command {
        /// The command.
        command: Command,
        /// Its sender.
        origin: Origin,
    },
    /// Change the membership.
    Conf(ConfChange),
    /// Wait until a linearizable read may be served from this member's own state.
    Barrier,
    /// Renew a lease, or return its remaining time.
    Lease {
        /// The lease.
        id: LeaseId,
        /// Whether to renew the lease.
        renew: bool,
    },
    /// Move leadership to another member.
    Transfer {
        /// The new leader. If absent, the most caught-up voter.
        to: Option<NodeId>,
    },
}

impl From<Command> for NodeRequest {
    fn from(command: Command) -> Self {
        Self::Command { command, origin: Origin::default() }
    }
}

/// The response to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeResponse {
    /// The command was applied.
    Applied {
        /// The store's revision after the command.
        revision: Revision,
        /// The term in which it was applied.
        term: Term,
        /// The result from the state machine.
        answer: CommandResponse,
    },
    /// The read may be served now.
    MayRead,
    /// The lease and its remaining time.
    Lease(LeaseStatus),
    /// The request is done and has no result.
    Done,
}

/// Checks a command against the limits, whether it comes from a local client or from another
/// member.
pub fn admit_command(origin: &Origin, command: &Command) -> Result<(), Rejection> {
    // Only the leader's own loop proposes these commands.
    let rejected = match command {
        Command::LeaseExpire { .. } => {
            Some("only the leader expires leases; revoke the lease instead")
        }
        Command::ContinueJob => Some("only the leader proposes the steps of a job"),
        Command::RecordIncarnation { .. } => Some("only the leader records which members run"),
        Command::RaiseClusterVersion { .. } => {
            Some("only the leader raises the cluster version, when all members support it")
        }
        _ => None,
    };
    if let Some(why) = rejected {
        return Err(Rejection::invalid("command", why));
    }

    origin.validate()?;
    validate(command)?;

    let len = Proposal::size_of(origin, command);
    if len > limits::MAX_REQUEST_BYTES {
        return Err(Rejection::RequestTooLarge {
            len: len as u64,
            max: limits::MAX_REQUEST_BYTES as u64,
        });
    }
    Ok(())
}

/// Rejects a command that the member `from` may not forward. With such commands, a compromised
/// member could replace secrets without a trace, or make them unreadable.
pub(crate) fn admit_forwarded(from: NodeId, command: &Command) -> Result<(), Rejection> {
    use TrustChange::{KeyActivate, KeyNext, KeySettle, KeyStored, Reseal};
    match command {
        Command::Trust(KeyNext { .. } | KeyActivate { .. } | Reseal { .. } | KeySettle { .. }) => {
            Err(Rejection::invalid("command", "only the leader replaces the data key"))
        }
        Command::Trust(KeyStored { node, .. }) if *node != from => Err(Rejection::invalid(
            "command",
            "a member reports only the keys that it has stored itself",
        )),
        _ => Ok(()),
    }
}

/// Checks a request against the limits before anything is done for it.
pub fn admit(request: &NodeRequest) -> Result<(), Error> {
    match request {
        NodeRequest::Command { command, origin } => {
            if origin.idempotency_key.is_some() {
                validate_repeatable(command)?;
            }
            Ok(admit_command(origin, command)?)
        }
        NodeRequest::Conf(ConfChange::AddLearner(record) | ConfChange::AddAs(record, _)) => {
            Ok(validate_member(record)?)
        }
        NodeRequest::Conf(_)
        | NodeRequest::Barrier
        | NodeRequest::Lease { .. }
        | NodeRequest::Transfer { .. } => Ok(()),
    }
}
