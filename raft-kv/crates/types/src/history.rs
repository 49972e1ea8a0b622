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
    /// A client with a certificate of the cluster.
    Client,
    /// A client with a certificate of the client CA.
    ExternalClient,
    /// The leader deleted the keys of a lease that had expired.
    LeaseExpiry,
}
wire_enum!(AuthorKind { 1 => Member, 2 => Client, 3 => ExternalClient, 4 => LeaseExpiry });

/// The author of a revision. Names are those at the time of the change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Author {
    /// How the author was identified.
    pub kind: AuthorKind,
    /// The user whose permissions applied; empty if there was none.
    pub user: String,
    /// The name in the certificate; empty for an expired lease. Names are not unique.
    pub name: String,
    /// The node that the certificate belongs to; `None` unless the cluster has issued it.
    pub node: Option<NodeId>,
    /// The member that received the request.
    pub member: NodeId,
    /// The reason that the client gave; empty if it gave none.
    pub reason: String,
    /// The person that a manager says it has acted for, if any. Nothing has verified this name.
    pub on_behalf_of: String,
}
wire_struct!(Author { kind, user, name, node, member, reason, on_behalf_of });

impl Author {
    /// Whether `identifier` is the name of the user or of the certificate, or the ID of the node.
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
            // Clients can choose their names.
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

/// What a command's author is recorded with, besides the node and the user that send it. Empty
/// fields add nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Annotation {
    /// The reason that the client gave.
    pub reason: String,
    /// The common name in a certificate of the client CA.
    pub common_name: String,
    /// The user that has sent the request, if a member writes with its own permissions.
    pub user: String,
    /// The node that has sent it in this case.
    pub node: Option<NodeId>,
    /// See [`Author::on_behalf_of`].
    pub on_behalf_of: String,
}
wire_struct!(Annotation { reason, common_name, user, node, on_behalf_of });

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The revision of the change. In a difference, that of the key's last change; 0 if it is no
    /// longer known.
    pub revision: Revision,
    /// The author and time of that revision. `None` if they were compacted.
    pub by: Option<Attribution>,
    /// The key before the change; `None` if it did not exist, or if the change is `compacted`.
    pub old: Option<KeyValue>,
    /// The key after the change; `None` if it was deleted.
    pub new: Option<KeyValue>,
    /// Whether the change is known only because a rollback point keeps it. The previous value and
    /// some earlier changes are missing then.
    pub compacted: bool,
}
wire_report!(KeyChange { key, revision, by, old, new, compacted });

/// Requests a page of the changes of some keys, the newest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HistoryRequest {
    /// The keys.
    pub range: KeyRange,
    /// The newest revision to include; 0 for the current one.
    pub revision: Revision,
    /// Only changes after this time.
    pub since: Option<SystemTime>,
    /// Only changes of this author, see [`Author::is`]; empty for all authors.
    pub by: String,
    /// The maximum number of changes in the page; 0 for as many as fit.
    pub limit: u64,
    /// [`HistoryPage::next`] of the previous page; `None` for the first page.
    pub page: Option<Bytes>,
    /// Whether a range of several keys has, of the reserved ones, only the objects: no tasks,
    /// workers or status.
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
    /// The changes, the newest revision first. The list may be empty although more pages follow.
    pub changes: Vec<KeyChange>,
    /// Changes up to this revision were compacted; 0 if none were.
    pub compacted: Revision,
    /// Where the next page continues; `None` on the last page.
    pub next: Option<Bytes>,
}
wire_report!(HistoryPage { changes, compacted, next });

/// A state of the keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Moment {
    /// The current state.
    #[default]
    Now,
    /// The state after a revision.
    Revision(Revision),
    /// The state at the rollback point with this name.
    Point(String),
    /// The state at a time, by the clock of the leader at that time.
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
    /// The state with the old values. It may be the later one.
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
    /// List only what a rollback would change, and the other differences as [kept](DiffPage::kept).
    pub for_rollback: bool,
}
wire_struct!(DiffRequest { range, from, to, limit, page, count_only, for_rollback });

setters!(DiffRequest { range: KeyRange, limit: u64, page: impl Into<Option<Bytes>>, count_only: bool, for_rollback: bool });

impl DiffRequest {
    /// Requests the first page of the differences of all keys.
    pub fn new(from: Moment, to: Moment) -> Self {
        Self { range: KeyRange::all(), from, to, ..Self::default() }
    }

    /// Requests the first page of the differences that a rollback to `point` would revert, of all
    /// keys or of those with a prefix. The rollback creates exactly one event for each.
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
    /// Keys with another value or lease, each once. They are in ascending order if a rollback point
    /// has the earlier revision. The list may be empty although more pages follow.
    pub changes: Vec<KeyChange>,
    /// With [`DiffRequest::for_rollback`]: the keys that differ, but that a rollback leaves as they
    /// are.
    pub kept: Vec<KeptKey>,
    /// The counts for this page. The sum over all pages is the total.
    pub counts: DiffCounts,
    /// Where the next page continues; `None` on the last page.
    pub next: Option<Bytes>,
}
wire_report!(DiffPage { from, to, changes, kept, counts, next });

/// How many keys differ between two states, by kind of change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct DiffCounts {
    /// Keys that only the new state has.
    pub created: u64,
    /// Keys with another value or lease.
    pub changed: u64,
    /// Keys that only the old state has.
    pub deleted: u64,
    /// Keys that were compared. This can exceed the number of differences, because a key may have
    /// been changed back.
    pub compared: u64,
    /// Keys that differ, but that a rollback leaves as they are. The other counts do not include
    /// them.
    pub kept: KeptCounts,
}
wire_struct!(DiffCounts { created, changed, deleted, compared, kept });

impl DiffCounts {
    /// The sum of both counts.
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
    /// The revision.
    pub revision: Revision,
    /// Only its changes of these keys.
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

/// What an undo would do. Each list ends after about
/// `MAX_DIFF_PAGE_BYTES`; the counts are complete.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UndoPreview {
    /// The current revision, which the preview is based on.
    pub revision: Revision,
    /// The author and time of the revision to undo, if they are known.
    pub by: Option<Attribution>,
    /// The number of keys that the undo would change.
    pub keys: u64,
    /// These changes, from the current values to the restored ones. They have no revision yet.
    pub changes: Vec<KeyChange>,
    /// How many keys of the revision differ, but would stay as they are.
    pub kept_keys: KeptCounts,
    /// These keys.
    pub kept: Vec<KeptKey>,
    /// The number of keys with later changes that the undo would overwrite.
    pub conflicting_keys: u64,
    /// These later changes, from the values of the revision to the current ones.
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
