//! Members, their addresses, and the roles of certificates.

use easy_ext::ext;
use serde::Serialize;

use crate::{NodeId, wire_enum, wire_struct};

/// The cluster's record of a member, apart from its Raft role.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberRecord {
    /// The member's node ID, which is also its Raft ID.
    pub id: NodeId,
    /// A human-readable name, unique among members; empty until an [announced](Self::is_announced)
    /// member has joined.
    pub name: String,
    /// The address for members, joining nodes and clients, as `host:port`.
    pub addr: String,
    /// The URL of the etcd API, usually `https://host:port`, or empty if the member does not serve
    /// it.
    pub client_url: String,
}
wire_struct!(MemberRecord { id, name, addr, client_url });

impl MemberRecord {
    /// Whether this record only reserves an ID and an address for a member that has not joined yet.
    pub fn is_announced(&self) -> bool {
        self.name.is_empty()
    }
}

/// A membership change that a client can request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)]
pub enum MemberAction {
    Add,
    Promote,
    Remove,
}
wire_enum!(MemberAction { 1 => Add, 2 => Promote, 3 => Remove });

/// One run of a member, from the moment it opens its log until its process exits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Incarnation {
    /// The number, which is stored in the log and increases with each incarnation. 0 if the log
    /// does not count incarnations.
    pub number: u64,
    /// A random number chosen at each start. Two incarnations with the same number but a different
    /// `boot` began from copies of the same directory.
    pub boot: u64,
}
wire_struct!(Incarnation { number, boot });

impl std::fmt::Display for StaleDirectory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "this directory is an outdated copy: ")?;
        match self {
            Self::Incarnation { newest } => {
                write!(
                    f,
                    "other members have seen a later incarnation of this member, number {newest}"
                )
            }
            Self::Promised { term, index: 0 } => {
                write!(
                    f,
                    "other members have recorded its vote in term {term}, which the directory \
                     does not contain"
                )
            }
            Self::Promised { term, index } => write!(
                f,
                "other members have recorded its acknowledgement of entry {index} in term {term}, \
                 which the directory does not contain"
            ),
        }
    }
}

/// Evidence that a member's data directory is an outdated copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StaleDirectory {
    /// A later incarnation of this member has been seen.
    Incarnation {
        /// The number of the newest known incarnation.
        newest: u64,
    },
    /// Other members have recorded a vote or an acknowledgement from this member that its directory
    /// does not contain.
    Promised {
        /// The term of the last vote or acknowledgement.
        term: u64,
        /// The last entry acknowledged in that term; 0 if the member only voted.
        index: u64,
    },
}
wire_enum!(StaleDirectory { 1 => Incarnation { newest }, 2 => Promised { term, index } });

/// The Raft role of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberRole {
    /// Votes and counts towards the quorum.
    Voter,
    /// Replicates the log and becomes a voter once it has caught up, or
    /// [on request](crate::MemberKind::Learner).
    Learner,
    /// Replicates the log and never votes: see [`MemberKind::Replica`](crate::MemberKind::Replica).
    Replica,
}
wire_enum!(MemberRole { 1 => Voter, 2 => Learner, 3 => Replica });

impl MemberRole {
    /// Whether a member with this role counts towards the quorum.
    pub fn votes(self) -> bool {
        self == Self::Voter
    }
}

/// A member of the cluster, with its addresses and its role.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Name and addresses.
    pub record: MemberRecord,
    /// The Raft role.
    pub role: MemberRole,
}
wire_struct!(Member { record, role });

/// The role of a certificate, which determines what its holder may do.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A member of the cluster; may do everything.
    Manager,
    /// A client, such as an orchestrator process or a tool. It may access keys within its
    /// permissions.
    Client,
    /// A worker; may access only its own tasks.
    Worker,
}
wire_enum!(Role { 1 => Manager, 2 => Client, 3 => Worker });

impl Role {
    /// All roles.
    pub const ALL: [Self; 3] = [Self::Manager, Self::Client, Self::Worker];

    /// The name of the role in certificates (OU) and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Client => "client",
            Self::Worker => "worker",
        }
    }

    /// Whether this is the role that members have, which is [`Manager`](Self::Manager).
    pub fn is_member(self) -> bool {
        self == Self::Manager
    }

    /// Parses the name of a role.
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == word)
    }
}

#[ext(RoleExt)]
#[doc(hidden)]
pub impl Role {
    /// Whether a node with this role may present a certificate with the role `shown`. That role
    /// must not have more rights than the node's own role.
    fn covers(self, shown: Self) -> bool {
        self == shown || matches!((self, shown), (Self::Manager, _) | (Self::Client, Self::Worker))
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
