//! The parameters of the initial state of a cluster, which is written before Raft starts. They
//! contain only what cannot come from the log.

use std::collections::BTreeMap;

use raft_kv_types::{
    CertificateAuthority, CertifiedNode, ClusterId, DataKeyId, MemberRecord, NodeId, Revision,
    SealedSecret, TokenRecord,
};

/// The parameters of a new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Genesis {
    /// The ID of the cluster; not 0.
    pub cluster: ClusterId,
    /// The first member, which is the only voter. Its ID is not 0.
    pub member: MemberRecord,
    /// The first root.
    pub authority: CertificateAuthority,
    /// The certificate record of the first member.
    pub node: CertifiedNode,
    /// The join tokens and their IDs. In production, this is only the cluster token, if there is
    /// one, because members create other tokens on request.
    pub tokens: Vec<(String, TokenRecord)>,
    /// The number of voters with which the cluster begins to accept changes. 1 if the first member
    /// is sufficient.
    pub voters: u64,
}

/// The parameters of a cluster that is restored from a copy.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The ID of the new cluster. It is neither 0 nor the ID of the cluster in the copy.
    pub cluster: ClusterId,
    /// The only member.
    pub member: MemberRecord,
    /// The certificate record of that member. The history begins at the time when it was issued.
    pub node: CertifiedNode,
    /// The new key that signs users' tokens. Tokens of the original cluster become invalid.
    pub token_key: SealedSecret,
    /// The new join tokens and their IDs. The original cluster's tokens for members are removed.
    pub tokens: Vec<(String, TokenRecord)>,
    /// A new root and data key if the secrets in the copy cannot be decrypted; otherwise `None`.
    pub fresh: Option<(CertificateAuthority, DataKeyId)>,
    /// The keys of secret objects by their numbers, sealed with the active data key. All others are
    /// lost.
    pub object_keys: BTreeMap<u64, SealedSecret>,
    /// Nodes that were removed after the copy was made.
    pub without: Vec<NodeId>,
    /// By how much the revision is raised.
    pub raise: Revision,
    /// By how much the term is raised. It is a fencing token, like the revision.
    pub raise_term: u64,
}
