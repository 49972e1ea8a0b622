//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// A joining node trusts any root that it is shown.
    AcceptAnyRoot,
    /// A listener accepts every role for every protocol.
    SkipRoleCheck,
    /// A connecting node does not check that the intended member answers.
    SkipNodeCheck,
    /// The sender of a frame is taken from the frame itself.
    TrustFrameSender,
    /// The receiver of a snapshot does not verify checksums.
    SkipChunkChecksum,
    /// Frames of an older connection are delivered after those of a newer one.
    DeliverStaleFrames,
    /// The etcd API accepts any certificate that one of the cluster's roots issued.
    SkipClientCertificateCheck,
    /// A certificate of the client CA can stand for a node of the cluster.
    TrustClientCaForNodes,
    /// An unknown node is accepted unless it was explicitly revoked.
    AdmitUnknown,
    /// The certificate of a removed node is accepted.
    AdmitRemoved,
    /// Credential files are replaced one at a time.
    ReplaceInPlace,
    /// A certificate overwrites a newer one that another process obtained.
    OverwriteNewerCertificate,
    /// A node can be readmitted with its old certificate alone, without proof of its key.
    SkipProof,
    /// The output of an external signer is not checked.
    TrustSignerBlindly,
    /// A custom root may be signed with SHA-1.
    AcceptWeakRoot,
    /// A cross-signed certificate may be valid for longer than the revoked key is remembered.
    AcceptLongCrossCertificate,
    /// A request is sent to a removed member although another one now has its address.
    ContactRemovedMember,
    /// The receiver's claim of how much of a snapshot file it already has is not verified.
    ResumeWithoutCheck,
    /// A received file is accepted without comparing its checksum with the sender's.
    InstallUnverified,
    /// A restored cluster accepts members of the original cluster.
    AdmitFormerManager,
    /// A certificate is accepted with any key, not only with the one in its node's record.
    AdmitAnyKey,
    /// Workers see the host names of members in certificates.
    ShowHostNames,
    /// A node with a cluster token trusts a server that does not know the token.
    TrustUnprovenServer,
    /// A member with peer certificates accepts a peer with any certificate.
    SkipPeerCertificate,
    /// A peer certificate is accepted from an address that it does not name.
    AdmitPeerFromAnywhere,
}
