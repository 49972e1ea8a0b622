//! Validates messages from peers before Raft sees them.
//!
//! raft-rs trusts its peers. For example, it panics on a commit index beyond its log, on a term of
//! 0, and on a snapshot with an invalid configuration. Because a faulty peer must never be able to
//! stop another member, every message is validated here first. A message between two correct
//! members is never reported as a fault, although it may be dropped if it arrives at the wrong time.

use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};
use raft_kv_types::{ConfState, Index, NodeId, Term};

use super::adapter::{conf_from_raft, entry_from_raft, is_in};
use super::conf_change;
use crate::limits::{MAX_ENTRY_BYTES, MAX_MEMBERS_AND_REPLICAS, MAX_RAFT_NUMBER};

/// Maximum length of the context in a heartbeat, in bytes.
const MAX_PEER_CONTEXT_BYTES: usize = 64;
/// The context of a request for pre-votes whose sender was told that the leader's process has
/// exited.
pub(super) const LEADER_EXITED: &[u8] = b"leader gone";

/// Whether the sender was told that the leader's process has exited.
pub(super) fn reports_leader_exit(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgRequestPreVote
        && message.get_context() == LEADER_EXITED
}

/// Why a message was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub enum MessageRejection {
    /// The sender in the message differs from the authenticated peer of the connection.
    #[error("the message names another node as its sender")]
    FalseSender,
    /// The message is addressed to another member.
    #[error("the message is for another member")]
    WrongReceiver,
    /// Members never send this kind of message to each other.
    #[error("members never send this kind of message")]
    NotForPeers,
    /// A number is out of range: term 0, or a term or index that no member can have reached.
    #[error("a term or index is out of range")]
    OutOfRange,
    /// Fields that do not belong to this kind of message, or contradict each other.
    #[error("the fields of the message contradict each other")]
    Inconsistent,
    /// The entries have a gap, are out of order, are too large, or hold an unreadable membership
    /// change.
    #[error("the entries of the message are not a part of a valid log")]
    BadEntries,
    /// No correct member could have created this snapshot.
    #[error("the snapshot in the message cannot have come from a member")]
    BadSnapshot,
    /// The message refers to entries that this log does not have. Either the sender is faulty, or
    /// this member has lost entries that it had acknowledged.
    #[error("the message refers to entries that this member never had")]
    BeyondLog,
    /// A second leader in one term.
    #[error("the sender claims to lead a term that has another leader")]
    SecondLeader,
    /// A response from a node that is not a member. A member that was just removed may send one.
    #[error("the response comes from a node that is not a member")]
    NotAMember,
    /// The message cannot be processed at the moment. This also happens to messages from correct
    /// members if the network delays them.
    #[error("the message comes at the wrong time")]
    NotNow,
}

impl MessageRejection {
    /// Whether the message shows that a member (this one or the sender) is faulty. Otherwise it is
    /// only late.
    pub fn is_fault(self) -> bool {
        !matches!(self, Self::NotAMember | Self::NotNow)
    }
}

/// The state of this member, against which messages are validated.
pub(super) struct ValidationContext<'a> {
    pub(super) id: NodeId,
    pub(super) term: Term,
    pub(super) role: StateRole,
    pub(super) leader: u64,
    pub(super) committed: Index,
    pub(super) last_index: Index,
    pub(super) is_member: &'a dyn Fn(u64) -> bool,
    pub(super) term_at: &'a dyn Fn(Index) -> Option<Term>,
    /// This member waits for its first snapshot and has no configuration.
    pub(super) unconfigured: bool,
    /// Entries or a snapshot are not on disk yet, so this member could not lead.
    pub(super) unpersisted: bool,
    /// A snapshot is being installed.
    pub(super) installing: bool,
}

/// Checks whether `message` from the verified `sender` may be passed to raft.
pub(super) fn validate(
    sender: NodeId,
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    check_addressing(sender, message, context)?;
    check_fields(message)?;
    match message.get_msg_type() {
        MessageType::MsgAppend => check_append(message, context),
        MessageType::MsgHeartbeat => check_heartbeat(message, context),
        MessageType::MsgSnapshot => check_snapshot(message, context),
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => check_vote(message),
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
            check_vote_response(message, context)
        }
        MessageType::MsgAppendResponse => check_append_response(message, context),
        MessageType::MsgHeartbeatResponse => check_sender_is_member(message, context),
        MessageType::MsgTimeoutNow => check_timeout_now(message, context),
        _ => Err(MessageRejection::NotForPeers),
    }
}

fn ensure(holds: bool, otherwise: MessageRejection) -> Result<(), MessageRejection> {
    if holds { Ok(()) } else { Err(otherwise) }
}

fn check_addressing(
    sender: NodeId,
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    ensure(
        sender.0 != 0 && sender != context.id && message.get_from() == sender.0,
        MessageRejection::FalseSender,
    )?;
    ensure(message.get_to() == context.id.0, MessageRejection::WrongReceiver)?;

    // raft-rs treats a message with term 0 as a local one. It also increments terms and indexes
    // without checking for overflow.
    let term = message.get_term();
    ensure((1..=MAX_RAFT_NUMBER).contains(&term), MessageRejection::OutOfRange)?;

    let numbers = [
        message.get_index(),
        message.get_log_term(),
        message.get_commit(),
        message.get_commit_term(),
        message.get_reject_hint(),
    ];
    ensure(numbers.iter().all(|number| *number <= MAX_RAFT_NUMBER), MessageRejection::OutOfRange)
}

/// Checks that only the fields that this kind of message uses are set.
fn check_fields(message: &Message) -> Result<(), MessageRejection> {
    use MessageType::*;
    let kind = message.get_msg_type();
    let is_about_votes = matches!(
        kind,
        MsgRequestVote | MsgRequestPreVote | MsgRequestVoteResponse | MsgRequestPreVoteResponse
    );

    let context_len = message.get_context().len();
    let has_only_own_fields = message.get_request_snapshot() == 0
        && message.get_priority() == 0
        && message.get_deprecated_priority() == 0
        && (kind == MsgAppend || message.get_entries().is_empty())
        && (kind == MsgSnapshot || !message.has_snapshot())
        && (is_about_votes || message.get_commit_term() == 0)
        && (kind == MsgAppendResponse || message.get_reject_hint() == 0)
        && match kind {
            MsgHeartbeat | MsgHeartbeatResponse => context_len <= MAX_PEER_CONTEXT_BYTES,
            MsgRequestPreVote => context_len == 0 || reports_leader_exit(message),
            MsgRequestVote => context_len == 0 || message.get_context() == CAMPAIGN_TRANSFER,
            _ => context_len == 0,
        };
    ensure(has_only_own_fields, MessageRejection::Inconsistent)
}

/// Whether `index` and `term` can identify an entry. Either both are 0, or neither is.
fn is_log_position(index: Index, term: Term) -> bool {
    (index == 0) == (term == 0)
}

/// Checks a message that only a leader sends. A term has at most one leader.
fn check_single_leader(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    let same_term = message.get_term() == context.term;
    let other_leads = context.leader != 0 && context.leader != message.get_from();
    ensure(!(same_term && other_leads), MessageRejection::SecondLeader)
}

fn check_append(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    let index = message.get_index();
    let log_term = message.get_log_term();
    ensure(
        is_log_position(index, log_term) && log_term <= message.get_term(),
        MessageRejection::Inconsistent,
    )?;

    let mut expected = index;
    let mut term = log_term.max(1);
    for raw in message.get_entries() {
        expected += 1;
        let in_order = raw.get_index() == expected
            && (term..=message.get_term()).contains(&raw.get_term())
            && raw.data.len() + raw.context.len() <= MAX_ENTRY_BYTES;
        ensure(in_order && !raw.get_sync_log(), MessageRejection::BadEntries)?;
        term = raw.get_term();

        match raw.get_entry_type() {
            raft::eraftpb::EntryType::EntryNormal => {}
            raft::eraftpb::EntryType::EntryConfChangeV2 => {
                let readable = conf_change::from_entry(&entry_from_raft(raw)).is_ok();
                ensure(readable, MessageRejection::BadEntries)?;
            }
            raft::eraftpb::EntryType::EntryConfChange => return Err(MessageRejection::BadEntries),
        }
    }

    check_single_leader(message, context)?;

    // A member without a configuration must not append entries, because a later promotion among
    // them would make it a majority on its own. It gets its first configuration from a snapshot. An
    // append that does not match its empty log is let through, so that the rejection tells the
    // leader its position.
    if context.unconfigured {
        ensure(index > context.last_index, MessageRejection::NotNow)?;
    }

    // A committed entry must not be contradicted.
    if message.get_term() >= context.term {
        for raw in message.get_entries() {
            if raw.get_index() > context.committed {
                break;
            }
            let stored_term = (context.term_at)(raw.get_index());
            let agrees = stored_term.is_none_or(|stored_term| stored_term == raw.get_term());
            ensure(agrees, MessageRejection::BadEntries)?;
        }
    }
    Ok(())
}

fn check_heartbeat(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    ensure(
        message.get_index() == 0 && message.get_log_term() == 0,
        MessageRejection::Inconsistent,
    )?;
    check_single_leader(message, context)?;

    // A leader never sends a commit index above what this member has acknowledged. raft-rs panics
    // if the index is beyond its log.
    let is_current = message.get_term() >= context.term;
    if is_current {
        ensure(message.get_commit() <= context.last_index, MessageRejection::BeyondLog)?;
    }
    Ok(())
}

fn check_snapshot(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    let raw = message.get_snapshot();
    let index = raw.get_metadata().get_index();
    let term = raw.get_metadata().get_term();

    ensure(
        message.get_index() == 0 && message.get_log_term() == 0,
        MessageRejection::Inconsistent,
    )?;

    let is_possible = (1..=MAX_RAFT_NUMBER).contains(&index)
        && (1..=message.get_term()).contains(&term)
        && raw.get_data().is_empty();
    ensure(is_possible, MessageRejection::BadSnapshot)?;

    // raft-rs panics on an invalid configuration, and assumes that this member is part of it.
    let conf = conf_from_raft(raw.get_metadata().get_conf_state());
    ensure(is_sound(&conf) && is_in(&conf, context.id), MessageRejection::BadSnapshot)?;
    check_single_leader(message, context)?;

    // A committed entry must not be contradicted.
    let contradicts =
        index <= context.committed && (context.term_at)(index).is_some_and(|known| known != term);
    ensure(!contradicts, MessageRejection::BadSnapshot)
}

/// Whether `conf` is a configuration that a correct cluster could have had.
pub(super) fn is_sound(conf: &ConfState) -> bool {
    let ascending = |ids: &[NodeId]| {
        ids.first().is_none_or(|first| first.0 != 0) && ids.windows(2).all(|pair| pair[0] < pair[1])
    };
    let lists = [&conf.voters, &conf.learners];
    lists.iter().all(|list| ascending(list) && list.len() <= MAX_MEMBERS_AND_REPLICAS)
        && !conf.voters.is_empty()
        && conf.learners.iter().all(|id| !conf.votes(*id))
}

fn check_vote(message: &Message) -> Result<(), MessageRejection> {
    let index = message.get_index();
    let log_term = message.get_log_term();
    let commit = message.get_commit();
    let commit_term = message.get_commit_term();

    // A candidate campaigns for a term above all terms in its log.
    let is_possible = is_log_position(index, log_term)
        && is_log_position(commit, commit_term)
        && log_term < message.get_term()
        && commit <= index
        && commit_term <= log_term
        && !message.get_reject();
    ensure(is_possible, MessageRejection::Inconsistent)
}

fn check_vote_response(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    check_sender_is_member(message, context)?;
    let is_possible = is_log_position(message.get_commit(), message.get_commit_term())
        && message.get_commit_term() <= message.get_term()
        && message.get_index() == 0
        && message.get_log_term() == 0;
    ensure(is_possible, MessageRejection::Inconsistent)?;

    // raft-rs asserts that a new leader's whole log is on disk. This member requests votes only
    // when that is the case, so no correct member can grant one earlier.
    let is_granted = !message.get_reject();
    ensure(!(is_granted && context.unpersisted), MessageRejection::NotNow)
}

fn check_append_response(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    check_sender_is_member(message, context)?;
    // The index determines the commit index and the start of the next append, so it must be within
    // the log.
    let is_used = context.role == StateRole::Leader && message.get_term() == context.term;
    if is_used {
        ensure(message.get_index() <= context.last_index, MessageRejection::BeyondLog)?;
    }
    Ok(())
}

fn check_timeout_now(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    let empty =
        message.get_index() == 0 && message.get_log_term() == 0 && message.get_commit() == 0;
    ensure(empty && !message.get_reject(), MessageRejection::Inconsistent)?;

    // This message starts an election without a pre-vote, so only the current leader may send it.
    let from_leader = context.role == StateRole::Follower
        && message.get_term() == context.term
        && message.get_from() == context.leader;
    ensure(from_leader && !context.installing && !context.unpersisted, MessageRejection::NotNow)
}

fn check_sender_is_member(
    message: &Message,
    context: &ValidationContext<'_>,
) -> Result<(), MessageRejection> {
    ensure((context.is_member)(message.get_from()), MessageRejection::NotAMember)
}
