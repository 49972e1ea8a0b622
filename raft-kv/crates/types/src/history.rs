//! The history of keys: authors, changes, differences between two moments, and undoing a change.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;
use serde::Serialize;

use crate::{
    KeptCounts, KeptKey, KeyRange, KeyValue, NodeId, Revision, point_range, setters, wire_enum,
    wire_report, wire_struct,
};

/// How the author of a change was identified.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthorKind {
    /// The program that runs a member, such as an orchestrator's manager, or a command that used
    /// the member's certificate.
    #[default]
    Member,
    /// A client whose certificate was issued by the cluster.
    Client,
    /// A client whose certificate was issued by the separate client CA.
    ExternalClient,
    /// The leader deleted the keys of a lease that had expired.
    LeaseExpiry,
}
wire_enum!(AuthorKind { 1 => Member, 2 => Client, 3 => ExternalClient, 4 => LeaseExpiry });

/// The author of a revision. The names are recorded when the change is made, so later renames do
/// not affect them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Author {
    /// How the author was identified.
    pub kind: AuthorKind,
    /// The user whose permissions applied; empty if there was none.
    pub user: String,
    /// The name in the certificate; empty for an expired lease. Names are not unique.
    pub name: String,
    /// The node that the certificate belongs to; `None` unless the cluster issued the certificate.
    pub node: Option<NodeId>,
    /// The member that received the request.
    pub member: NodeId,
    /// The reason that the client gave; empty if it gave none.
    pub reason: String,
    /// The person on whose behalf a manager claims to have acted, if any. This name is not
    /// verified.
    pub on_behalf_of: String,
}
wire_struct!(Author { kind, user, name, node, member, reason, on_behalf_of });

impl Author {
    /// Whether `identifier` matches the user's name, the certificate's name or the node's ID.
    pub fn is(&self, identifier: &str) -> bool {
        self.user == identifier
            || self.name == identifier
            || self.node.is_some_and(|node| node.to_string() == identifier)
    }
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.user.is_empty() {
            write!(f, "user {} on ", self.user)?;
        }

        match (self.kind, self.node) {
            (AuthorKind::LeaseExpiry, _) => f.write_str("an expired lease"),
            (AuthorKind::Member, _) => write!(f, "member {}", self.name),
            // Clients can choose their own names, so the ID is needed to tell them apart.
            (AuthorKind::Client, Some(node)) => write!(f, "client {} ({node})", self.name),
            (AuthorKind::Client | AuthorKind::ExternalClient, _) => {
                write!(f, "client {}", self.name)
            }
        }?;

        if !self.on_behalf_of.is_empty() {
            write!(f, ", on behalf of {:?}", self.on_behalf_of)?;
        }
        Ok(())
    }
}

/// The author and the time of a revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attribution {
    /// The author.
    pub author: Author,
    /// The leader's time when it added the request to the log, in whole milliseconds.
    pub time: SystemTime,
}
wire_struct!(Attribution { author, time as millis });

/// Additional details about a command's author, which are recorded together with the node and the
/// user that sent the command. Empty fields are ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Annotation {
    /// The reason that the client gave.
    pub reason: String,
    /// The common name in a certificate that was issued by the client CA.
    pub common_name: String,
    /// If a member writes with its own permissions on behalf of a caller, the caller's user name.
    pub user: String,
    /// If a member writes with its own permissions on behalf of a caller, the caller's node.
    pub node: Option<NodeId>,
    /// See [`Author::on_behalf_of`].
    pub on_behalf_of: String,
}
wire_struct!(Annotation { reason, common_name, user, node, on_behalf_of });

/// A change to one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The revision of the change. In a diff, this is the revision of the key's last change, or 0
    /// if that revision is no longer known.
    pub revision: Revision,
    /// The author and time of that revision. `None` if they were compacted.
    pub by: Option<Attribution>,
    /// The key before the change; `None` if it did not exist, or if the change is `compacted`.
    pub old: Option<KeyValue>,
    /// The key after the change; `None` if it was deleted.
    pub new: Option<KeyValue>,
    /// Whether the change has been compacted, and is known only because a rollback point preserves
    /// it. In that case, the previous value and some earlier changes are missing.
    pub compacted: bool,
}
wire_report!(KeyChange { key, revision, by, old, new, compacted });

/// Requests one page of the changes to a range of keys, newest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HistoryRequest {
    /// The keys.
    pub range: KeyRange,
    /// The newest revision to include; 0 for the current one.
    pub revision: Revision,
    /// Only changes after this time.
    pub since: Option<SystemTime>,
    /// Return only this author's changes (see [`Author::is`]). If empty, return everyone's changes.
    pub by: String,
    /// The maximum number of changes in the page; 0 for as many as fit.
    pub limit: u64,
    /// [`HistoryPage::next`] of the previous page; `None` for the first page.
    pub page: Option<Bytes>,
    /// Whether to omit tasks, workers and status from a range of several keys. Of the reserved
    /// keys, only objects are then returned.
    pub without_tasks: bool,
}
wire_struct!(HistoryRequest {
    range, revision, since as optional_millis, by, limit, page, without_tasks
});

setters!(HistoryRequest {
    without_tasks: bool,
    revision: Revision,
    since: impl Into<Option<SystemTime>>,
    by: impl Into<String>,
    limit: u64,
    page: impl Into<Option<Bytes>>,
});

impl HistoryRequest {
    /// Requests the first page of the changes of the keys in `range`.
    pub fn new(range: KeyRange) -> Self {
        Self { range, ..Self::default() }
    }
}

/// One page of changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HistoryPage {
    /// The changes, newest first. The list may be empty even if more pages follow.
    pub changes: Vec<KeyChange>,
    /// Changes up to this revision were compacted; 0 if none were.
    pub compacted: Revision,
    /// The token to pass in [`HistoryRequest::page`] for the next page; `None` on the last page.
    pub next: Option<Bytes>,
}
wire_report!(HistoryPage { changes, compacted, next });

/// Identifies the state of the keys at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Moment {
    /// The current state.
    #[default]
    Now,
    /// The state after a revision.
    Revision(Revision),
    /// The state at the rollback point with this name.
    Point(String),
    /// The state at a given time, according to the clock of the member that was the leader then.
    Time {
        /// The time.
        at: SystemTime,
    },
}
wire_enum!(Moment {
    1 => Now,
    2 => Revision(revision),
    3 => Point(name),
    4 => Time { at as millis },
});

/// Requests a page of the differences between two states.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiffRequest {
    /// The keys.
    pub range: KeyRange,
    /// The state that provides the old values. It may be later than `to`.
    pub from: Moment,
    /// The state with the new values.
    pub to: Moment,
    /// The maximum number of differences in the page; 0 for as many as fit.
    pub limit: u64,
    /// [`DiffPage::next`] of the previous page; `None` for the first page. All pages compare the
    /// same two revisions.
    pub page: Option<Bytes>,
    /// Return only the counts, without keys and values.
    pub count_only: bool,
    /// List only the differences that a rollback would revert. The others are returned in
    /// [`DiffPage::kept`].
    pub for_rollback: bool,
}
wire_struct!(DiffRequest { range, from, to, limit, page, count_only, for_rollback });

setters!(DiffRequest { range: KeyRange, limit: u64, page: impl Into<Option<Bytes>>, count_only: bool, for_rollback: bool });

impl DiffRequest {
    /// Requests the first page of the differences between `from` and `to`, for all keys.
    pub fn new(from: Moment, to: Moment) -> Self {
        Self { range: KeyRange::all(), from, to, ..Self::default() }
    }

    /// Requests the first page of the differences that a rollback to `point` would revert,
    /// optionally limited to the keys with `prefix`. The rollback creates exactly one event for
    /// each difference.
    pub fn since_point(point: impl Into<String>, prefix: Option<Bytes>) -> Self {
        let request = Self::new(Moment::Point(point.into()), Moment::Now);
        Self { range: point_range(prefix.as_ref()), for_rollback: true, ..request }
    }
}

/// One page of the differences between two states.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiffPage {
    /// The revision with the old values.
    pub from: Revision,
    /// The revision with the new values.
    pub to: Revision,
    /// The keys whose value or lease differs. Each key appears once. If the earlier revision
    /// belongs to a rollback point, the keys are in ascending order. The list may be empty even if
    /// more pages follow.
    pub changes: Vec<KeyChange>,
    /// The keys that differ, but that a rollback would leave unchanged. Empty unless
    /// [`DiffRequest::for_rollback`] is set.
    pub kept: Vec<KeptKey>,
    /// The counts for this page. The sum over all pages is the total.
    pub counts: DiffCounts,
    /// The token to pass in [`DiffRequest::page`] for the next page; `None` on the last page.
    pub next: Option<Bytes>,
}
wire_report!(DiffPage { from, to, changes, kept, counts, next });

/// How many keys differ between two states, by kind of change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct DiffCounts {
    /// Keys that exist only in the new state.
    pub created: u64,
    /// Keys whose value or lease differs.
    pub changed: u64,
    /// Keys that exist only in the old state.
    pub deleted: u64,
    /// Keys that were compared. This can exceed the number of differences, because a key may have
    /// been changed back.
    pub compared: u64,
    /// Keys that differ, but that a rollback would leave unchanged. They are not included in the
    /// other counts.
    pub kept: KeptCounts,
}
wire_struct!(DiffCounts { created, changed, deleted, compared, kept });

impl DiffCounts {
    /// Adds two sets of counts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            created: self.created + other.created,
            changed: self.changed + other.changed,
            deleted: self.deleted + other.deleted,
            compared: self.compared + other.compared,
            kept: self.kept.plus(other.kept),
        }
    }

    /// The number of keys that differ.
    pub fn differing(self) -> u64 {
        self.created + self.changed + self.deleted
    }
}

/// Reverts the changes of one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UndoRequest {
    /// The revision to revert.
    pub revision: Revision,
    /// Revert only the changes to the keys in this range.
    pub range: KeyRange,
    /// Later changes up to this revision are overwritten; any other later change is a conflict. Use
    /// [`UndoPreview::revision`] to overwrite exactly the conflicts of that preview.
    pub overwrite_until: Revision,
}
wire_struct!(UndoRequest { revision, range, overwrite_until });

setters!(UndoRequest { range: KeyRange, overwrite_until: Revision });

impl UndoRequest {
    /// Reverts all changes of `revision`, unless one of their keys has changed since.
    pub fn new(revision: Revision) -> Self {
        Self { revision, range: KeyRange::all(), overwrite_until: 0 }
    }
}

/// The changes that an undo would make. Each list is truncated at about `MAX_DIFF_PAGE_BYTES`, but
/// the counts are always complete.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UndoPreview {
    /// The current revision, which the preview is based on.
    pub revision: Revision,
    /// The author and time of the revision to undo, if they are known.
    pub by: Option<Attribution>,
    /// The number of keys that the undo would change.
    pub keys: u64,
    /// The changes that the undo would make, from the current values to the restored values. They
    /// have no revision yet.
    pub changes: Vec<KeyChange>,
    /// The number of the revision's keys that differ, but that the undo would leave unchanged.
    pub kept_keys: KeptCounts,
    /// The keys that are counted in `kept_keys`.
    pub kept: Vec<KeptKey>,
    /// The number of keys with later changes that the undo would overwrite.
    pub conflicting_keys: u64,
    /// The later changes that the undo would overwrite, from the revision's values to the current
    /// values.
    pub conflicts: Vec<KeyChange>,
}
wire_report!(UndoPreview {
    revision,
    by,
    keys,
    changes,
    kept_keys,
    kept,
    conflicting_keys,
    conflicts
});
