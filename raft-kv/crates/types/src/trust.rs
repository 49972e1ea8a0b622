//! The cluster's certificate authority: trusted roots, nodes with certificates, join tokens, and
//! the online rotation of the root.
//!
//! Certificates are opaque bytes here; the crate `pki` interprets them. All times come from the
//! clock of the member that proposed the change. Inside a change, they are given in seconds since
//! 1970.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use easy_ext::ext;

use crate::codec::{Malformed, Reader, Sink, Wire};
use crate::limits::{MAX_CLOCK_DIFFERENCE, REPLACED_CERTIFICATE_GRACE};
use crate::{
    AutolockStatus, DataKeyId, MemberRecord, NodeId, Purge, PurgeReport, ResealedSecret, Role,
    SealingKeys, wire_enum, wire_report, wire_struct,
};

macro_rules! digest {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
        pub struct $name(pub [u8; 32]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl Wire for $name {
            fn encode(&self, out: &mut impl Sink) {
                for byte in &self.0 { byte.encode(out); }
            }
            fn decode(input: &mut Reader) -> Result<Self, Malformed> {
                let mut bytes = [0; 32];
                for byte in &mut bytes {
                    *byte = u8::decode(input)?;
                }
                Ok(Self(bytes))
            }
        }
    };
}

digest! {
    /// The SHA-256 digest of a root certificate in DER form. Join tokens pin it, and it identifies
    /// the root.
    RootDigest
}
digest! {
    /// The SHA-256 digest of a public key (SPKI in DER form).
    KeyDigest
}

/// An encrypted secret. The log, the state, snapshots and backups contain secrets only in this
/// form.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SealedSecret(pub Bytes);

impl Wire for SealedSecret {
    fn encode(&self, out: &mut impl Sink) {
        self.0.encode(out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        Bytes::decode(input).map(Self)
    }
}

impl fmt::Debug for SealedSecret {
    /// Prints nothing of the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealed(..)")
    }
}

/// The content of a secret object. [`Debug`](fmt::Debug) does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretBytes {
    /// The content, encrypted or not.
    pub bytes: Bytes,
}
wire_struct!(SecretBytes { bytes });

impl fmt::Debug for SecretBytes {
    /// Prints nothing of the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hidden(..)")
    }
}

/// Why a response does not include the spec of a secret object.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Unreadable {
    /// The caller is not a manager.
    Forbidden,
    /// The cluster cannot decrypt the spec, because it was restored without its keys. Write the
    /// secret again.
    Lost,
    /// The spec was not read, because the request was an update that did not change it.
    Omitted,
}
wire_enum!(Unreadable { 1 => Forbidden, 2 => Lost, 3 => Omitted });

/// A token, key or password as text. [`Debug`](fmt::Debug) does not show it.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretString(pub String);

impl Wire for SecretString {
    fn encode(&self, out: &mut impl Sink) {
        self.0.encode(out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        String::decode(input).map(Self)
    }
}

impl fmt::Debug for SecretString {
    /// Prints nothing of the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hidden(..)")
    }
}

impl From<String> for SecretString {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for SecretString {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

/// A root certificate and the key that issues certificates under it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CertificateAuthority {
    /// The digest of the [signing certificate](Self::signing_certificate), which identifies this CA.
    pub digest: RootDigest,
    /// The digest of the key that signs certificates. This is the key of the first certificate in
    /// `via`, or the root's key if `via` is empty.
    pub signer: KeyDigest,
    /// The root certificate, in DER form.
    pub root: Bytes,
    /// The intermediate certificates in DER form, starting with the issuing certificate. Empty if
    /// the root signs certificates directly.
    pub via: Vec<Bytes>,
    /// The signing key; `None` if an external signer holds it.
    pub key: Option<SealedSecret>,
    /// A cross-signed certificate for the signing key, in DER form. It was issued by the root that
    /// was active when this root was introduced, and is followed by the intermediates that lead to
    /// that root. After those come the cross-signed certificates of all earlier roots.
    ///
    /// When a certificate is sent with this chain, nodes that trust only an earlier root also
    /// accept it. `None` for the first root, and for a root that replaced a stolen root.
    pub cross: Option<Bytes>,
}
wire_struct!(CertificateAuthority { digest, signer, root, via, key, cross });

impl CertificateAuthority {
    /// The certificate that signs the nodes' certificates: the first intermediate, or the root if
    /// there are no intermediates.
    ///
    /// Nodes and tokens trust this certificate rather than the root, because a company's root also
    /// certifies the CAs of other clusters.
    pub fn signing_certificate(&self) -> &Bytes {
        self.via.first().unwrap_or(&self.root)
    }

    /// The certificates that nodes store for this CA: the signing certificate, followed by the root
    /// if the two differ. The root is included only for third-party clients that read the same
    /// file.
    pub fn published(&self) -> Vec<Bytes> {
        self.via.first().into_iter().chain([&self.root]).cloned().collect()
    }
}

/// The phase of a root rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RotationPhase {
    /// The new root is being distributed. Both roots are trusted, and the old root still issues
    /// certificates.
    Introduce,
    /// Both roots are trusted, and the new root issues certificates. Once the rotation settles,
    /// only the new root is trusted.
    Reissue,
}
wire_enum!(RotationPhase { 1 => Introduce, 2 => Reissue });

impl RotationPhase {
    /// The name of the phase.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Introduce => "introduce",
            Self::Reissue => "reissue",
        }
    }
}

/// A root rotation in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CaRotation {
    /// The number of the rotation, unique within the cluster.
    pub id: u64,
    /// The current phase.
    pub phase: RotationPhase,
    /// The root that remains after the rotation.
    pub target: RootDigest,
    /// When the rotation started.
    pub started: SystemTime,
    /// When the rotation settles without the pending nodes, provided that a quorum of the members
    /// has migrated.
    pub deadline: SystemTime,
    /// Whether the key of the old root was stolen. The rotation then waits only for a quorum and
    /// for connected nodes, and excludes all others.
    pub stolen: bool,
    /// Whether the rotation returns to the previously active root.
    pub aborting: bool,
}
wire_struct!(CaRotation {
    id,
    phase,
    target,
    started as seconds,
    deadline as seconds,
    stolen,
    aborting
});

/// The roots that the cluster trusts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TrustState {
    /// The trust revision, which increases with every change of this record.
    pub trust_revision: u64,
    /// The trusted roots; never empty. The first one is the active root, whose digest join tokens
    /// pin. The others were introduced later.
    pub roots: Vec<CertificateAuthority>,
    /// The rotation in progress, if any.
    pub rotation: Option<CaRotation>,
    /// The signing keys of revoked roots. Chains that contain these keys are rejected. Each key is
    /// paired with the time by which all of its certificates will have expired.
    pub revoked_keys: Vec<(KeyDigest, i64)>,
    /// Replaced roots, newest first, without their keys. These roots are no longer trusted: a
    /// certificate that one of them issued is accepted only if its key is in its node's record.
    pub replaced: Vec<CertificateAuthority>,
    /// Whether a purge has requested a rotation that has not begun yet, because it needs a new data
    /// key.
    pub rotation_requested: bool,
    /// Whether the requested rotation is waiting for a root from the operator. If so, the leader
    /// does not generate a root.
    pub awaits_custom_root: bool,
    /// How long the requested rotation will wait for connected nodes, in seconds; 0 for the
    /// default.
    pub requested_deadline: u64,
    /// The cross-signed certificates that lead to stolen roots, newest first. They are sent only to
    /// nodes that connect without a certificate, so that an excluded worker can still recognize its
    /// cluster.
    pub stolen_cross: Vec<Bytes>,
}
wire_struct!(TrustState {
    trust_revision,
    roots,
    rotation,
    revoked_keys,
    replaced,
    rotation_requested,
    awaits_custom_root,
    requested_deadline,
    stolen_cross
});

impl TrustState {
    /// Whether a root that is known to be stolen is still trusted.
    pub fn trusts_stolen_root(&self) -> bool {
        self.rotation_requested || self.rotation.as_ref().is_some_and(|rotation| rotation.stolen)
    }

    /// The roots that are known to be stolen, but that have not been dropped yet.
    pub fn stolen_roots(&self) -> impl Iterator<Item = &CertificateAuthority> {
        // Until the rotation that follows a purge has begun, any root may be the attacker's.
        let replacement = self.rotation.as_ref().filter(|_| !self.rotation_requested);
        let replacement = replacement.map(|rotation| rotation.target);

        let all = self.roots.iter().chain(&self.replaced);
        all.filter(move |root| self.trusts_stolen_root() && Some(root.digest) != replacement)
    }

    /// Whether a node whose newest certificate was issued by this root is accepted.
    pub fn accepts(&self, issuer: RootDigest) -> bool {
        self.roots.iter().chain(&self.replaced).any(|root| root.digest == issuer)
    }

    /// Whether `node` is excluded, so that a join token alone does not readmit it.
    pub fn excludes(&self, node: &CertifiedNode) -> bool {
        node.is_excluded(|root| self.accepts(root))
    }

    /// The root that issues certificates now.
    ///
    /// # Panics
    /// Panics if there is no root, which cannot happen in a valid state.
    pub fn issuing_root(&self) -> &CertificateAuthority {
        let target = match &self.rotation {
            Some(rotation) if rotation.phase == RotationPhase::Reissue => rotation.target,
            _ => self.active_root().digest,
        };
        self.roots.iter().find(|root| root.digest == target).expect("the target root is trusted")
    }

    /// The active root, whose digest join tokens pin.
    ///
    /// # Panics
    /// Panics if there is no root, which cannot happen in a valid state.
    pub fn active_root(&self) -> &CertificateAuthority {
        self.roots.first().expect("a state always has a root")
    }
}

/// The rights that a client's certificate grants. They are stored in the cluster's record of the
/// node rather than in the certificate, and they stay the same when the certificate is renewed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum IssuedFor {
    /// No user. The certificate gives access to keys, leases and watches while authentication is
    /// disabled, and to nothing while it is enabled.
    #[default]
    Anyone,
    /// An administrator.
    Administrator,
    /// A user; see [`user`](Self::user).
    User {
        /// The user's name.
        name: String,
        /// The auth revision at which the user was added. It distinguishes this user from a later
        /// user with the same name.
        created: u64,
    },
    /// A manager that is not a member. It has the same rights as [`Anyone`](Self::Anyone), and can
    /// also change tasks and state, and read secrets.
    Orchestrator,
}
wire_enum!(IssuedFor {
    1 => Anyone,
    2 => Administrator,
    3 => User { name, created },
    4 => Orchestrator,
});

impl IssuedFor {
    /// Names a user in a request. The member that receives the request fills in the revision.
    pub fn user(name: impl Into<String>) -> Self {
        Self::User { name: name.into(), created: 0 }
    }

    /// The name of the user; empty if there is none.
    pub fn user_name(&self) -> &str {
        match self {
            Self::User { name, .. } => name,
            Self::Anyone | Self::Administrator | Self::Orchestrator => "",
        }
    }
}

/// A client's certificate that has been renewed, but is still accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EarlierCertificate {
    /// The public key of the certificate.
    pub key: KeyDigest,
    /// The root that issued the certificate.
    pub issuer: RootDigest,
    /// When the certificate was issued.
    pub issued: SystemTime,
    /// When the certificate expires.
    pub expires: SystemTime,
}
wire_struct!(EarlierCertificate { key, issuer, issued as seconds, expires as seconds });

/// A node that has a certificate from the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertifiedNode {
    /// The ID of the node, which is part of its certificate.
    pub id: NodeId,
    /// The role of its next certificate.
    pub role: Role,
    /// The name of a client or worker; for a member, its name when it joined.
    pub name: String,
    /// The rights of a client.
    pub issued_for: IssuedFor,
    /// The root that issued its newest certificate.
    pub issuer: RootDigest,
    /// The public key of its newest certificate.
    pub key: KeyDigest,
    /// The public key of its previous certificate; `None` if there was none.
    pub previous_key: Option<KeyDigest>,
    /// When the newest certificate was first seen in use. Until then, the node may not have
    /// received that certificate, and may still be using the previous one.
    pub replaced: Option<SystemTime>,
    /// A client's earlier certificates, newest first. They are accepted until they expire, because
    /// many programs load their certificate only at startup, but they cannot be renewed. The list
    /// has at most [`MAX_EARLIER_CERTIFICATES`](crate::limits::MAX_EARLIER_CERTIFICATES) entries,
    /// and is empty for members and workers.
    pub earlier: Vec<EarlierCertificate>,
    /// The serial number of its newest certificate.
    pub serial: Bytes,
    /// When the node received its first certificate, or last changed its role or name, by the
    /// leader's clock.
    pub enrolled: SystemTime,
    /// The other members that have renewed this node's certificate, each with the time of its last
    /// renewal in milliseconds since 1970. A purge needs this list, because only the renewing
    /// member verified that the new key belongs to the node. The ID 0 stands for all former
    /// members.
    pub renewed_by: Vec<(NodeId, i64)>,
    /// When its newest certificate was issued.
    pub issued: SystemTime,
    /// The start of the newest certificate's validity period. It increases with each renewal.
    pub valid_from: SystemTime,
    /// Whether this record was restored from a backup, and the node has neither used its key nor
    /// renewed it since. This is never set for an administrator.
    pub is_restored: bool,
    /// When its newest certificate expires; `None` if that is not known.
    pub expires: Option<SystemTime>,
    /// The root of the certificate that a listener most recently verified for this node, which
    /// determines whether the node has migrated. It differs from `issuer` while the node is still
    /// using its previous certificate. `None` if the root is not known.
    pub verified: Option<RootDigest>,
    /// The join token that the node used. Empty for the first member and for certificates from
    /// `cert issue`.
    pub token: String,
    /// The last error when the node requested a certificate, with its time; empty if there was
    /// none.
    pub error: String,
    /// Whether this is a member that did not respond when a purge began. Such a member is excluded
    /// immediately: it does not know that the attacker was removed, and may follow it as its leader.
    pub has_missed_purge: bool,
    /// The time until which the node may return with a join token, even though it is excluded;
    /// `None` if it may not.
    pub readmit: Option<SystemTime>,
}
wire_struct!(CertifiedNode {
    id,
    role,
    name,
    issued_for,
    issuer,
    key,
    previous_key,
    replaced as seconds_or_zero,
    earlier,
    serial,
    enrolled as millis,
    renewed_by,
    issued as seconds,
    valid_from as seconds,
    is_restored,
    expires as seconds_or_max,
    verified,
    token,
    error,
    has_missed_purge,
    readmit as seconds_or_zero
});

/// A node that is rejected even though its certificate is still valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Revocation {
    /// When the node's last certificate expires, and this record is removed; `i64::MAX` if that is
    /// not known.
    pub until: i64,
    /// The role of the node.
    pub role: Role,
    /// The name of the node.
    pub name: String,
}
wire_struct!(Revocation { until, role, name });

/// Whether a node with a valid certificate chain may connect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeStanding {
    /// The node is known, with this role.
    Known(Role),
    /// The node was removed.
    Removed,
    /// The node is a member that [has missed a purge](CertifiedNode::has_missed_purge).
    Excluded,
    /// The node is unknown, possibly because this member has not applied its record yet.
    Unknown,
    /// This member has just joined or is being repaired, and has no records of nodes yet.
    NoState,
    /// This member is stopping, or can't read its records.
    Unavailable,
}

/// The ID of the cluster token.
pub const CLUSTER_TOKEN_ID: &str = "cluster";

/// A join token as the cluster stores it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenRecord {
    /// The role of nodes that join with it.
    pub role: Role,
    /// The rights of clients that enroll with it.
    pub issued_for: IssuedFor,
    /// The secret part of the token. It is left empty in responses to clients.
    pub secret: SealedSecret,
    /// A label for display.
    pub label: String,
    /// When the token was created or last rotated.
    pub created: SystemTime,
    /// When the token expires; `None` for never.
    pub expires: Option<SystemTime>,
    /// How many more times the token can be used; `None` for no limit.
    pub uses: Option<u64>,
}
wire_struct!(TokenRecord {
    role,
    issued_for,
    secret,
    label,
    created as seconds,
    expires as seconds_or_max,
    uses
});

impl TokenRecord {
    /// Whether the token can no longer be used at `now`. A token with an expiry also counts as
    /// expired if it was created by a clock that was far ahead, because it would otherwise stay
    /// valid for too long.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        let too_early =
            self.created.duration_since(now).is_ok_and(|early| early > MAX_CLOCK_DIFFERENCE);
        self.expires.is_some_and(|at| at <= now || too_early)
    }
}

/// A change to roots, nodes, tokens or data keys.
///
/// A change is either applied in full or rejected without any effect. `now` is the time on the
/// member that proposed it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TrustChange {
    /// Starts to replace the active root. This is also possible during a rotation; the new root of
    /// that rotation stays trusted until this one settles.
    Rotate {
        /// The number of the rotation.
        id: u64,
        /// The new root.
        authority: CertificateAuthority,
        /// See [`CaRotation::deadline`].
        deadline: i64,
        /// See [`CaRotation::stolen`].
        stolen: bool,
        /// The time at the proposer.
        now: i64,
    },
    /// Moves a rotation from the phase `Introduce` to `Reissue`.
    Reissue {
        /// The number of the rotation.
        id: u64,
    },
    /// Moves a rotation's deadline to the present, so that it stops waiting for pending nodes.
    StopWaiting {
        /// The number of the rotation.
        id: u64,
        /// The time at the proposer.
        now: i64,
    },
    /// Reverts a rotation to the active root.
    Abort {
        /// When it settles without the pending nodes.
        deadline: i64,
        /// The time at the proposer.
        now: i64,
    },
    /// Completes a rotation. From then on, only its target root is trusted. Nodes that have not
    /// renewed their certificates can use them until they expire, unless the old root's key was
    /// stolen. This change is rejected while the rotation must still wait for a node.
    Settle {
        /// The number of the rotation.
        id: u64,
        /// New secrets of the join tokens, by ID. Tokens that are not listed are removed. The
        /// cluster token stays the same, unless the key was stolen.
        tokens: Vec<(String, SealedSecret)>,
        /// The time at the proposer.
        now: i64,
    },
    /// Records a certificate that is about to be issued to a new or a known node. `earlier`,
    /// `enrolled`, `renewed_by`, `verified`, `error` and `readmit` of the record are ignored.
    Issue {
        /// The new record of the node.
        node: Box<CertifiedNode>,
        /// Whether the certificate is a renewal, so the node must be known already.
        renewal: bool,
        /// The time at the proposer.
        now: i64,
    },
    /// Records that listeners verified these certificates.
    VerifiedCertificates {
        /// The nodes and the serial numbers of their certificates. An entry is ignored unless it
        /// refers to the node's newest certificate.
        nodes: Vec<(NodeId, Bytes)>,
    },
    /// Records that listeners saw these nodes use the keys of their newest certificates. The
    /// previous certificate of a member or worker is then accepted for a short time only.
    Confirmed {
        /// The nodes and their keys. An entry is ignored unless it refers to the node's newest key.
        nodes: Vec<(NodeId, KeyDigest)>,
        /// The time at the proposer.
        now: i64,
    },
    /// Revokes all certificates of a client except its newest.
    RevokeEarlier {
        /// The client.
        id: NodeId,
        /// The key with which the client has authenticated. The change is rejected unless this is
        /// the key of the client's newest certificate.
        key: KeyDigest,
        /// The time at the proposer.
        now: i64,
    },
    /// Records that a node failed to obtain or install a certificate.
    Failed {
        /// The node.
        id: NodeId,
        /// The reason, without any address.
        error: String,
    },
    /// Adds a join token.
    TokenCreate {
        /// The ID of the token, which must be new.
        id: String,
        /// The token.
        token: TokenRecord,
        /// The time at the proposer.
        now: i64,
    },
    /// Replaces the secret of a join token. The old secret becomes invalid.
    TokenRotate {
        /// The ID of the token.
        id: String,
        /// The new secret.
        secret: SealedSecret,
        /// The time at the proposer.
        now: i64,
    },
    /// Removes a join token.
    TokenRevoke {
        /// The ID of the token.
        id: String,
    },
    /// Removes a client or worker and revokes its certificate. Members are removed by a membership
    /// change instead.
    NodeRemove {
        /// The node.
        id: NodeId,
        /// The time at the proposer.
        now: i64,
    },
    /// Changes the role of a client's or worker's next certificate.
    NodeRole {
        /// The node.
        id: NodeId,
        /// The role from the next certificate on.
        role: Role,
    },
    /// Allows a node to rejoin under its ID with a join token, although its certificate is no
    /// longer trusted.
    Readmit {
        /// The node.
        id: NodeId,
        /// Until when this is allowed.
        until: i64,
    },
    /// Removes expired records.
    RemoveExpired {
        /// The time at the proposer.
        now: i64,
    },
    /// Announces the next data key, which the proposer holds. It replaces any earlier announcement
    /// whose key has not become active.
    KeyNext {
        /// The number of the key, which must be higher than all earlier ones.
        id: DataKeyId,
        /// The time at the proposer.
        now: i64,
    },
    /// Records that a member has stored the next data key on disk.
    KeyStored {
        /// The number of the key.
        id: DataKeyId,
        /// The member.
        node: NodeId,
    },
    /// Makes the next data key the active one. Rejected while a quorum has not stored it.
    KeyActivate {
        /// The number of the key.
        id: DataKeyId,
        /// The new key that signs users' tokens, sealed with this data key.
        token_key: SealedSecret,
    },
    /// Replaces secrets with versions that are sealed with the active key.
    Reseal {
        /// The secrets. A secret that has changed in the meantime is skipped.
        items: Vec<ResealedSecret>,
    },
    /// Discards the previous data key. This is rejected while any secret is still sealed with it.
    KeySettle {
        /// The number of the active key.
        id: DataKeyId,
    },
    /// Enables autolock, changes the unlock key, or disables autolock.
    Unlock {
        /// The unlock key; `None` disables autolock.
        key: Option<SealedSecret>,
        /// The version of the current unlock key. It ensures that only one of two concurrent
        /// changes succeeds.
        version: u64,
    },
    /// Revokes all of an attacker's access, and requests a new data key and a new root.
    Purge {
        /// What the operator has requested.
        purge: Box<Purge>,
        /// The remaining members that did not respond to the proposer, and are therefore excluded.
        absent: Vec<NodeId>,
    },
    /// Changes nothing, but makes every member log which client asked to add, promote or remove a
    /// member. This is needed because the entry for a membership change has no author.
    MemberRequest {
        /// The member.
        id: NodeId,
        /// The requested action.
        action: crate::MemberAction,
    },
    /// Adds a key for objects of the kind `secret`.
    ObjectKey {
        /// Its position in [`SealingState::object_keys`](crate::SealingState::object_keys).
        number: u64,
        /// The key.
        key: SealedSecret,
    },
}
wire_enum!(TrustChange {
    1 => Rotate { id, authority, deadline, stolen, now },
    2 => Reissue { id },
    3 => Abort { deadline, now },
    4 => Settle { id, tokens, now },
    5 => Issue { node, renewal, now },
    6 => StopWaiting { id, now },
    7 => Failed { id, error },
    8 => TokenCreate { id, token, now },
    9 => TokenRotate { id, secret, now },
    10 => TokenRevoke { id },
    11 => NodeRemove { id, now },
    12 => NodeRole { id, role },
    13 => Readmit { id, until },
    14 => RemoveExpired { now },
    15 => VerifiedCertificates { nodes },
    16 => Confirmed { nodes, now },
    17 => RevokeEarlier { id, key, now },
    30 => KeyNext { id, now },
    31 => KeyStored { id, node },
    32 => KeyActivate { id, token_key },
    33 => Reseal { items },
    34 => KeySettle { id },
    35 => Unlock { key, version },
    36 => Purge { purge, absent },
    37 => MemberRequest { id, action },
    38 => ObjectKey { number, key },
});

impl TrustChange {
    /// Records that listeners have verified the certificates in these records.
    pub fn verified<'a>(nodes: impl IntoIterator<Item = &'a CertifiedNode>) -> Self {
        Self::VerifiedCertificates {
            nodes: nodes.into_iter().map(|node| (node.id, node.serial.clone())).collect(),
        }
    }
}

/// A root certificate that you provide, instead of letting the cluster generate a root.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct CustomRoot {
    /// The root certificate, in DER form.
    pub root: Bytes,
    /// The intermediate certificates in DER form, starting with the issuing one.
    pub via: Vec<Bytes>,
    /// The signing key, as PKCS #8 in DER form; `None` if an external signer holds it.
    pub key: Option<Bytes>,
    /// A cross-signed certificate of the signing key, issued by the active root, followed by the
    /// intermediates that lead to that root. In DER form. `None` if the cluster or its external
    /// signer creates it.
    pub cross: Option<Bytes>,
}
wire_struct!(CustomRoot { root, via, key, cross });

impl fmt::Debug for CustomRoot {
    /// Prints nothing of the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CustomRoot").field("root", &self.root.len()).finish_non_exhaustive()
    }
}

/// A request to the cluster's certificate authority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CaRequest {
    /// Returns the trusted roots, the nodes with their certificates, and the progress of a
    /// rotation.
    Status,
    /// Rotates the root.
    Rotate {
        /// The new root; `None` if the cluster should create one.
        new: Option<CustomRoot>,
        /// Seconds until the rotation settles without the pending nodes; 0 for the default.
        deadline: u64,
        /// Whether the key of the old root was stolen.
        stolen: bool,
    },
    /// Lets the rotation with this number complete without the nodes that are still pending.
    StopWaiting(u64),
    /// Aborts the rotation and returns to the active root.
    Abort,
    /// Lists the join tokens without their secrets.
    Tokens,
    /// Creates a join token.
    TokenCreate {
        /// The role of nodes that join with it.
        role: Role,
        /// The rights of clients that enroll with it.
        issued_for: IssuedFor,
        /// A label for display.
        label: String,
        /// Seconds until the token expires; 0 for never.
        ttl: u64,
        /// How many times the token can be used; 0 for no limit.
        uses: u64,
    },
    /// Replaces the cluster token with this token.
    TokenAdd(SecretString),
    /// Replaces the secret of a join token.
    TokenRotate(String),
    /// Removes a join token.
    TokenRevoke(String),
    /// Returns a join token including its secret.
    Token(String),
    /// Removes a client or worker.
    NodeRemove(NodeId),
    /// Allows a node to rejoin with a join token while keeping its ID and data.
    NodeReadmit(NodeId),
    /// Issues a new certificate to a node, which authenticates with its current certificate.
    Renew {
        /// The certificate signing request, in DER form. Only its public key is used.
        request: Bytes,
    },
    /// Revokes the earlier certificates of a client, which authenticates with its newest
    /// certificate.
    RevokeEarlier,
    /// Returns the keys of the earlier certificates that clients are using on the responding
    /// member. Only for members.
    EarlierKeysInUse,
    /// Streams changes to the trusted roots. Each response has the same form as the response to
    /// `Renew`, but contains no certificate chain.
    Watch,
    /// Asks whether a node is a member, because the requesting member does not know it yet. Only
    /// for members; answered from the applied state of the member that receives the request.
    FindMember(NodeId),
    /// Returns the state of autolock.
    AutolockStatus,
    /// Enables or disables autolock. The data keys are rotated.
    Autolock(bool),
    /// Returns the unlock key.
    UnlockKey,
    /// Replaces the unlock key with the given key, or with a generated key if none is given. The
    /// data keys are also rotated.
    UnlockKeyRotate(Option<SecretString>),
    /// Returns the data keys. Only for members.
    Keys,
    /// Revokes all of an attacker's access.
    Purge(Purge),
    /// Returns what this purge would do.
    PurgePlan {
        /// The purge.
        purge: Purge,
        /// The custom root that would be introduced after the purge.
        root: Option<CustomRoot>,
    },
}
wire_enum!(CaRequest {
    1 => Status,
    2 => Rotate { new, deadline, stolen },
    3 => Abort,
    4 => Tokens,
    5 => TokenCreate { role, issued_for, label, ttl, uses },
    6 => TokenRotate(id),
    7 => TokenRevoke(id),
    8 => Token(id),
    9 => NodeRemove(id),
    10 => StopWaiting(id),
    12 => NodeReadmit(id),
    13 => Renew { request },
    14 => Watch,
    15 => FindMember(id),
    16 => TokenAdd(text),
    17 => RevokeEarlier,
    18 => EarlierKeysInUse,
    30 => AutolockStatus,
    31 => Autolock(on),
    32 => UnlockKey,
    33 => UnlockKeyRotate(key),
    34 => Keys,
    35 => Purge(purge),
    36 => PurgePlan { purge, root },
});

/// The response to a [`CaRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CaResponse {
    /// The state of the certificate authority.
    Status(CaStatus),
    /// The join tokens with their IDs, without secrets.
    Tokens(Vec<(String, TokenRecord)>),
    /// A join token including its secret.
    Token {
        /// The ID of the token.
        id: String,
        /// The text that a joining node needs.
        text: SecretString,
    },
    /// A certificate and the trusted roots.
    Certificate {
        /// The certificate followed by its intermediates, in DER form.
        chain: Vec<Bytes>,
        /// All trusted roots, in DER form.
        roots: Vec<Bytes>,
    },
    /// A message of [`CaRequest::Watch`].
    Roots {
        /// All trusted roots, in DER form.
        roots: Vec<Bytes>,
        /// The root that issues certificates now. A node whose certificate was issued by another
        /// root must renew it.
        issuing: RootDigest,
        /// The number of milliseconds within which such a node should renew, at a random moment.
        renew_within_ms: u64,
    },
    /// The request succeeded and has no other result.
    Done,
    /// The record of the requested node and the public key of its newest certificate, if it is a
    /// member.
    Member(Option<(MemberRecord, KeyDigest)>),
    /// The keys of the earlier certificates that are in use.
    EarlierKeysInUse(Vec<KeyDigest>),
    /// The member that has asked for readmission was excluded, so it must discard its data and
    /// rejoin under a new ID.
    MustRejoin,
    /// The state of autolock.
    Lock(AutolockStatus),
    /// The data keys.
    Keys(SealingKeys),
    /// The changes that a purge has made, or would make.
    Purge(Box<PurgeReport>),
}
wire_enum!(CaResponse {
    1 => Status(status), 2 => Tokens(tokens), 3 => Token { id, text },
    4 => Certificate { chain, roots }, 5 => Done, 6 => Member(record),
    7 => EarlierKeysInUse(keys), 8 => MustRejoin,
    9 => Roots { roots, issuing, renew_within_ms },
    30 => Lock(status), 31 => Keys(keys), 32 => Purge(report),
});

/// The state of the cluster's certificate authority.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CaStatus {
    /// The trust revision, which increases with every change of the trusted roots.
    pub trust_revision: u64,
    /// The trusted CAs, starting with the active CA. Each entry contains the signing certificate in
    /// DER form, followed by the root if the two differ.
    pub roots: Vec<Vec<Bytes>>,
    /// The digests of their signing certificates, in the same order.
    pub digests: Vec<RootDigest>,
    /// The digests of replaced roots. A node that has no newer certificate can still use a
    /// certificate from one of these roots.
    pub replaced: Vec<RootDigest>,
    /// The earliest expiry among the active CA's root and intermediates. No node's certificate is
    /// valid beyond this time.
    pub expires: SystemTime,
    /// Whether an external signer holds the signing key.
    pub external: bool,
    /// The rotation in progress, if any.
    pub rotation: Option<CaRotation>,
    /// Whether a purge has requested a rotation that has not begun yet.
    pub rotation_requested: bool,
    /// All nodes that have a certificate, including the members, ordered by ID.
    pub nodes: Vec<CertifiedNode>,
    /// Nodes that must still migrate before the rotation settles.
    pub pending: Vec<NodeId>,
    /// Clients and workers that are connected to the responding member, and that renew their
    /// certificates automatically.
    pub renewing: Vec<NodeId>,
    /// The root that was active when the last encrypted backup was made, if there is such a backup.
    pub backup_root: Option<RootDigest>,
    /// The leader's time when it responded.
    pub now: SystemTime,
}
wire_report!(CaStatus + Default {
    trust_revision,
    roots,
    digests,
    replaced,
    expires as seconds,
    external,
    rotation,
    rotation_requested,
    nodes,
    pending,
    renewing,
    backup_root,
    now as seconds
});

/// How long after its deadline a rotation counts as blocked. A rotation that can complete will have
/// done so by then.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

impl CaStatus {
    /// Whether all existing backups predate the last replacement of the root. Nodes that have
    /// followed the rotation would not trust a cluster that is restored from such a backup.
    pub fn is_backup_outdated(&self) -> bool {
        self.rotation.is_none()
            && self.backup_root.is_some_and(|root| !self.digests.contains(&root))
    }

    /// Whether the rotation in progress can't complete, because too few members are ready.
    pub fn is_blocked(&self) -> bool {
        let is_late = |rotation: &CaRotation| {
            self.now.duration_since(rotation.deadline).is_ok_and(|late| late >= BLOCKED_AFTER)
        };
        self.rotation.as_ref().is_some_and(is_late) && !self.pending.is_empty()
    }

    /// Whether the certificate that `node` uses is no longer accepted, either because its root's
    /// key was stolen, or because the node has missed more than
    /// [`MAX_MISSED_ROTATIONS`](crate::limits::MAX_MISSED_ROTATIONS) rotations. If the node has
    /// already received a newer certificate, it stops being excluded when it first connects with
    /// that certificate.
    pub fn is_excluded(&self, node: &CertifiedNode) -> bool {
        node.is_excluded(|root| self.digests.contains(&root) || self.replaced.contains(&root))
    }
}

/// A request for a certificate by a client or worker that has only a join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnrollRequest {
    /// The secret part of the token.
    pub secret: SecretString,
    /// The certificate signing request, in DER form. Only its public key is used.
    pub request: Bytes,
    /// The requested name.
    pub name: String,
    /// The proof that the node knows the unlock key, if it has one.
    pub unlock_proof: Option<Bytes>,
}
wire_struct!(EnrollRequest { secret, request, name, unlock_proof });

/// A request to rejoin by a node whose certificate is no longer trusted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadmitRequest {
    /// The secret part of the join token.
    pub secret: SecretString,
    /// The certificate signing request with the node's new key, in DER form.
    pub request: Bytes,
    /// The node's old certificate, in DER form. It identifies the node, and its key must match the
    /// record.
    pub old: Bytes,
    /// A signature over `request` with the old key, as created by `pki::sign_possession_proof`.
    pub proof: Bytes,
}
wire_struct!(ReadmitRequest { secret, request, old, proof });

impl CertifiedNode {
    /// The client's earlier certificate for `key`, if the record lists it.
    pub fn earlier_certificate(&self, key: &KeyDigest) -> Option<&EarlierCertificate> {
        self.earlier.iter().find(|earlier| earlier.key == *key)
    }

    /// The root of the certificate that the node is believed to use. This can differ from `issuer`,
    /// because the node may not have received its newest certificate.
    pub fn root_in_use(&self) -> RootDigest {
        match self.verified {
            Some(verified) if self.is_unconfirmed() => verified,
            _ => self.issuer,
        }
    }

    /// Whether the node is excluded. Unless it has missed a purge, this depends on whether
    /// `is_accepted` holds both for the root of its newest certificate and for the root of the
    /// certificate in use.
    fn is_excluded(&self, is_accepted: impl Fn(RootDigest) -> bool) -> bool {
        self.has_missed_purge || !is_accepted(self.issuer) || !is_accepted(self.root_in_use())
    }

    /// Whether it is still unknown if the node has received its newest certificate.
    pub fn is_unconfirmed(&self) -> bool {
        self.previous_key.is_some() && self.replaced.is_none()
    }
}

#[ext(CertifiedNodeExt)]
#[doc(hidden)]
pub impl CertifiedNode {
    /// Creates a record with a certificate issued by `issuer`. All other fields are empty.
    fn new(id: NodeId, role: Role, name: impl Into<String>, issuer: RootDigest) -> Self {
        Self {
            id,
            role,
            name: name.into(),
            issued_for: IssuedFor::Anyone,
            issuer,
            key: KeyDigest::default(),
            previous_key: None,
            replaced: None,
            earlier: Vec::new(),
            serial: Bytes::new(),
            enrolled: SystemTime::UNIX_EPOCH,
            renewed_by: Vec::new(),
            issued: SystemTime::UNIX_EPOCH,
            valid_from: SystemTime::UNIX_EPOCH,
            is_restored: false,
            expires: None,
            verified: None,
            token: String::new(),
            error: String::new(),
            has_missed_purge: false,
            readmit: None,
        }
    }

    /// Whether the node may connect at `now` with a certificate for `key`.
    ///
    /// The newest key is always accepted. The previous key is also accepted until the newest key has
    /// been used. After that, a client may use its [earlier certificates](Self::earlier), whereas
    /// members and workers have a short grace period in which to reconnect.
    fn accepts_key(&self, key: &KeyDigest, now: SystemTime) -> bool {
        if self.uses_key(key) {
            return true;
        }
        if self.role == Role::Client {
            return self.earlier_certificate(key).is_some_and(|earlier| now <= earlier.expires);
        }

        // If the recorded time is in the future, a clock was wrong. Measuring the distance in both
        // directions keeps that from extending the grace period indefinitely.
        let distance =
            |at: SystemTime| now.duration_since(at).unwrap_or_else(|early| early.duration());
        let recently = |at| distance(at) < REPLACED_CERTIFICATE_GRACE;
        self.previous_key == Some(*key) && self.replaced.is_some_and(recently)
    }

    /// Whether a caller that owns the key `shown`, and requests a certificate for the key
    /// `requested`, is this node repeating a request whose response was lost.
    ///
    /// The requested key alone proves nothing, because a signing request is not a secret and can be
    /// replayed by anyone who has seen it. Once the node has used its new key, the response is known
    /// to have arrived.
    fn is_repeated_request(&self, shown: &KeyDigest, requested: &KeyDigest) -> bool {
        self.key == *requested && self.key != *shown && self.uses_key(shown)
    }

    /// Whether the node may have received a certificate for `key`, valid from `valid_from`, after
    /// the backup from which this record was restored. If so, it may connect with that certificate
    /// too.
    fn may_have_renewed_to(&self, key: &KeyDigest, valid_from: SystemTime) -> bool {
        let is_newer = valid_from > self.valid_from && self.previous_key != Some(*key);
        self.is_restored && is_newer
    }

    /// Whether the node may be using `key`. This is true for the newest key, and also for the
    /// previous key if the node may not have received its newest certificate.
    fn uses_key(&self, key: &KeyDigest) -> bool {
        self.key == *key || self.is_unconfirmed() && self.previous_key == Some(*key)
    }

    /// Whether a use of `key` must be recorded, because other keys then lose rights: the previous
    /// key, or keys that the node may have received after a backup.
    fn is_confirmed_by(&self, key: &KeyDigest) -> bool {
        self.key == *key && (self.is_unconfirmed() || self.is_restored)
    }
}
