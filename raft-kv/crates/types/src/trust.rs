//! The cluster's certificate authority: trusted roots, nodes with certificates, join tokens, and
//! the online rotation of the root.
//!
//! Certificates are opaque bytes here; the crate `pki` interprets them. Times are by the clock of
//! the member that proposed the change; in a change they are in seconds since 1970.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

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
                self.0.iter().for_each(|byte| byte.encode(out));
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

/// Why the spec of a secret object is not there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Unreadable {
    /// The caller is no manager.
    Forbidden,
    /// The cluster can't decrypt it, because it was restored without its keys. Write it again.
    Lost,
    /// It was not read: an update without a spec returns none.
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
    /// The digest of the key that signs certificates: that of the root, or of the first certificate
    /// in `via`.
    pub signer: KeyDigest,
    /// The root certificate, in DER form.
    pub root: Bytes,
    /// The intermediate certificates in DER form, starting with the issuing one. Empty if the root
    /// itself signs.
    pub via: Vec<Bytes>,
    /// The signing key; `None` if an external signer has it.
    pub key: Option<SealedSecret>,
    /// A cross-signed certificate of the signing key, in DER form, with the intermediates that lead
    /// to its root. It is issued by the root that was active when this one was introduced. The
    /// cross-signed certificates of that root and of those before it follow.
    ///
    /// Certificates sent with this chain are also accepted by nodes that trust only an earlier
    /// root. `None` for the first root, and after the key of the previous one was stolen.
    pub cross: Option<Bytes>,
}
wire_struct!(CertificateAuthority { digest, signer, root, via, key, cross });

impl CertificateAuthority {
    /// The certificate that signs the certificates of nodes: the first intermediate, or else the root.
    ///
    /// Nodes and tokens trust this certificate rather than the root, because a company's root also
    /// certifies the CAs of other clusters.
    pub fn signing_certificate(&self) -> &Bytes {
        self.via.first().unwrap_or(&self.root)
    }

    /// What nodes store of this CA: the signing certificate, followed by the root if that is another
    /// certificate. The root is only there for third-party clients that read the same file.
    pub fn published(&self) -> Vec<Bytes> {
        self.via.first().into_iter().chain([&self.root]).cloned().collect()
    }
}

/// The phase of a root rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RotationPhase {
    /// The new root is distributed. Both roots are trusted, and the old one still issues
    /// certificates.
    Introduce,
    /// Both roots are trusted, and the new one issues certificates. When the rotation settles, only
    /// the new root is trusted.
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
    /// Signing keys of revoked roots, which must not lead to a trusted root any more. Each has the
    /// time after which none of its certificates is valid.
    pub revoked_keys: Vec<(KeyDigest, i64)>,
    /// Replaced roots, the newest first, without their keys. They are not trusted: a certificate of
    /// such a root is accepted only while it is the newest one of its node.
    pub replaced: Vec<CertificateAuthority>,
    /// Whether a purge has requested a rotation that has not begun yet, because it needs a new data
    /// key.
    pub rotation_requested: bool,
    /// Whether that rotation waits for the operator's root, so that the leader generates none.
    pub awaits_custom_root: bool,
    /// The seconds that this rotation waits for connected nodes; 0 for the default.
    pub requested_deadline: u64,
    /// The cross certificates that lead to stolen roots, the newest first. Only nodes that connect
    /// without a certificate get them, so that an excluded worker recognizes its cluster.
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

    /// Whether a node whose newest certificate was issued by this root is accepted.
    pub fn accepts(&self, issuer: RootDigest) -> bool {
        self.roots.iter().chain(&self.replaced).any(|root| root.digest == issuer)
    }

    /// The root that issues certificates now.
    ///
    /// # Panics
    /// If there is no root. A state always has one.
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
    /// If there is no root. A state always has one.
    pub fn active_root(&self) -> &CertificateAuthority {
        self.roots.first().expect("a state always has a root")
    }
}

/// The rights of a client's certificate. They are in the cluster's record of the node, not in the
/// certificate, and a renewal does not change them.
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
        /// The revision of users and roles that added the user. If the user is deleted and added
        /// again, it has another one.
        created: u64,
    },
    /// A manager that is no member. Like [`Anyone`](Self::Anyone), but it can also change tasks and
    /// state, and read secrets.
    Orchestrator,
}
wire_enum!(IssuedFor {
    1 => Anyone,
    2 => Administrator,
    3 => User { name, created },
    4 => Orchestrator,
});

impl IssuedFor {
    /// A user, for a request. The member that receives the request adds the revision.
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
    /// When the newest certificate was first seen in use. Until then, its node may not have
    /// received it, and uses the previous one.
    pub replaced: Option<SystemTime>,
    /// The serial number of its newest certificate.
    pub serial: Bytes,
    /// When it got its first certificate, or later another role or name, by the leader's clock.
    pub enrolled: SystemTime,
    /// The other members that have renewed its certificate, each with the last time in milliseconds
    /// since 1970. Only such a member has checked that the new key is the node's. The ID 0 stands
    /// for all former members.
    pub renewed_by: Vec<(NodeId, i64)>,
    /// When its newest certificate was issued.
    pub issued: SystemTime,
    /// When the validity of its newest certificate begins. That of a renewed one begins later.
    pub valid_from: SystemTime,
    /// Whether this record is from a backup, and the node has neither used its key here nor renewed
    /// it. Never set for an administrator.
    pub is_restored: bool,
    /// When its newest certificate expires; `None` if that is not known.
    pub expires: Option<SystemTime>,
    /// The root of the certificate that a listener last verified for this node. If the newest
    /// certificate has another root, this is the root of the previous one. It determines whether
    /// the node has migrated. `None` if neither is known.
    pub verified: Option<RootDigest>,
    /// The join token that the node used. Empty for the first member and for certificates from
    /// `cert issue`.
    pub token: String,
    /// The last error when the node requested a certificate, with its time; empty if there was
    /// none.
    pub error: String,
    /// Until when a join token readmits the node under this ID although its certificate is no
    /// longer trusted; `None` for not at all.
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
    readmit as seconds_or_zero
});

/// A node that is rejected although its certificate is still valid.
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
    /// The node is not known, or not yet.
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
    /// The secret part of the token. Hidden, because clients never receive it.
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
    /// Whether the token can't be used any more at `now`. This includes a token that expires and
    /// was created while a clock was ahead: it would be valid for too long.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        let too_early =
            self.created.duration_since(now).is_ok_and(|early| early > MAX_CLOCK_DIFFERENCE);
        self.expires.is_some_and(|at| at <= now || too_early)
    }
}

/// A change of roots, nodes, tokens or data keys.
///
/// Applying it never fails, and a rejected change changes nothing. `now` is the time at the
/// proposer.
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
    /// Moves the deadline of a rotation forward to the present.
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
    /// Ends a rotation. From then on, only its target root is trusted. Nodes that have not renewed
    /// their certificate can use it until it expires, unless the key of its root was stolen.
    /// Rejected while the rotation must wait for a node.
    Settle {
        /// The number of the rotation.
        id: u64,
        /// New secrets of the join tokens, by ID. Tokens that are not listed are removed. The
        /// cluster token stays the same, unless the key was stolen.
        tokens: Vec<(String, SealedSecret)>,
        /// The time at the proposer.
        now: i64,
    },
    /// Records a certificate that is about to be issued to a new or a known node. `enrolled`,
    /// `renewed_by`, `verified`, `error` and `readmit` of the record are ignored.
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
        /// The nodes and the serial numbers of their certificates. A certificate that is not the
        /// newest one of its node is ignored.
        nodes: Vec<(NodeId, Bytes)>,
    },
    /// Records that listeners saw these nodes use the keys of their newest certificates. Their
    /// previous certificates are then accepted for a short time only.
    Confirmed {
        /// The nodes and their keys. A key that is not the newest one of its node is ignored.
        nodes: Vec<(NodeId, KeyDigest)>,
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
    /// Announces the next data key, which the proposer has. It replaces an earlier one that has not
    /// become active.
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
    /// Replaces secrets that were sealed with the active key.
    Reseal {
        /// The secrets. Those that were changed in the meantime are ignored.
        items: Vec<ResealedSecret>,
    },
    /// Gives up the previous data key. Rejected while secrets are still sealed with it.
    KeySettle {
        /// The number of the active key.
        id: DataKeyId,
    },
    /// Enables autolock, changes the unlock key, or disables autolock.
    Unlock {
        /// The unlock key; `None` disables autolock.
        key: Option<SealedSecret>,
        /// The version of the current unlock key. Of two concurrent changes, one is rejected.
        version: u64,
    },
    /// Takes all access away from an attacker, and requests a new data key and a new root.
    Purge(Box<Purge>),
    /// Changes nothing, but has all members log the client that asks to add, promote or remove a
    /// member. The entry of a membership change has no author.
    MemberRequest {
        /// The member.
        id: NodeId,
        /// What is to happen to it.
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
    30 => KeyNext { id, now },
    31 => KeyStored { id, node },
    32 => KeyActivate { id, token_key },
    33 => Reseal { items },
    34 => KeySettle { id },
    35 => Unlock { key, version },
    36 => Purge(purge),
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

/// A custom root certificate, provided by the user instead of created by the cluster.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct CustomRoot {
    /// The root certificate, in DER form.
    pub root: Bytes,
    /// The intermediate certificates in DER form, starting with the issuing one.
    pub via: Vec<Bytes>,
    /// The signing key, as PKCS #8 in DER form; `None` if an external signer has it.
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
    /// Stores the cluster token with this text instead of the previous one.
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
    /// Issues a new certificate to the node that sends the request with its current one.
    Renew {
        /// The certificate signing request, in DER form. Only its public key is used.
        request: Bytes,
    },
    /// Streams changes of the trusted roots. Each response equals that to `Renew`, without a
    /// certificate chain.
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
    /// Replaces the unlock key by this one, or by one that the cluster generates. The data keys are
    /// rotated.
    UnlockKeyRotate(Option<SecretString>),
    /// Returns the data keys. Only for members.
    Keys,
    /// Takes all access away from an attacker.
    Purge(Purge),
    /// Returns what this purge would do.
    PurgePlan {
        /// The purge.
        purge: Purge,
        /// The custom root that is to follow it.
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
        /// The certificate followed by its intermediates, in DER form. Empty if no certificate was
        /// requested.
        chain: Vec<Bytes>,
        /// All trusted roots, in DER form.
        roots: Vec<Bytes>,
        /// The root that issues certificates now. A node with a certificate of another root must
        /// renew it.
        issuing: RootDigest,
    },
    /// The request succeeded and has no other result.
    Done,
    /// The record of the requested node and the public key of its newest certificate, if it is a
    /// member.
    Member(Option<(MemberRecord, KeyDigest)>),
    /// The state of autolock.
    Lock(AutolockStatus),
    /// The data keys.
    Keys(SealingKeys),
    /// What a purge has done, or would do.
    Purge(Box<PurgeReport>),
}
wire_enum!(CaResponse {
    1 => Status(status), 2 => Tokens(tokens), 3 => Token { id, text },
    4 => Certificate { chain, roots, issuing }, 5 => Done, 6 => Member(record),
    30 => Lock(status), 31 => Keys(keys), 32 => Purge(report),
});

/// The state of the certificate authority, as shown by `ca status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CaStatus {
    /// The trust revision, which increases with every change of the trusted roots.
    pub trust_revision: u64,
    /// The trusted CAs, starting with the active one. Each is its signing certificate in DER form,
    /// followed by its root if that is another certificate.
    pub roots: Vec<Vec<Bytes>>,
    /// The digests of their signing certificates, in the same order.
    pub digests: Vec<RootDigest>,
    /// The digests of replaced roots. Nodes that have no newer certificate can still use those that
    /// these roots issued.
    pub replaced: Vec<RootDigest>,
    /// When the first certificate of the active CA expires: its root, or an intermediate. All other
    /// certificates expire with it.
    pub expires: SystemTime,
    /// Whether an external signer has the signing key.
    pub external: bool,
    /// The rotation in progress, if any.
    pub rotation: Option<CaRotation>,
    /// Whether a purge has requested a rotation that has not begun yet.
    pub rotation_requested: bool,
    /// All nodes that have a certificate, ordered by ID. Members are listed by the membership.
    pub nodes: Vec<CertifiedNode>,
    /// Nodes that must still migrate before the rotation settles.
    pub pending: Vec<NodeId>,
    /// Clients and workers that are connected to the responding member and renew their certificates
    /// by themselves.
    pub renewing: Vec<NodeId>,
    /// The root that was active in the last backup with a key, if there was one.
    pub backup_root: Option<RootDigest>,
    /// The time at the leader when it answered.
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

/// Time after its deadline at which a rotation is blocked. One that can complete has completed by
/// then.
const BLOCKED_AFTER: Duration = Duration::from_secs(5);

impl CaStatus {
    /// Whether backups were made, but none since the root was replaced. Nodes that have followed
    /// the rotation don't trust a cluster that is restored from those.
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

    /// Whether the certificate that the node uses is not accepted any more: the key of its root was
    /// stolen, or the node missed more than
    /// [`MAX_MISSED_ROTATIONS`](crate::limits::MAX_MISSED_ROTATIONS). If it has received a newer
    /// certificate that was not seen in use yet, the exclusion ends when it connects with that one.
    pub fn is_excluded(&self, node: &CertifiedNode) -> bool {
        !node
            .has_accepted_root(|root| self.digests.contains(&root) || self.replaced.contains(&root))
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
    /// Creates a record with a certificate issued by `issuer`. All other fields are empty.
    pub fn new(id: NodeId, role: Role, name: impl Into<String>, issuer: RootDigest) -> Self {
        Self {
            id,
            role,
            name: name.into(),
            issued_for: IssuedFor::Anyone,
            issuer,
            key: KeyDigest::default(),
            previous_key: None,
            replaced: None,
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
            readmit: None,
        }
    }

    /// Whether the node may connect with a certificate for this public key at `now`: the newest
    /// one, or the previous one until shortly after the newest was first used.
    pub fn accepts_key(&self, key: &KeyDigest, now: SystemTime) -> bool {
        // A time in the future is that of a wrong clock.
        let distance =
            |at: SystemTime| now.duration_since(at).unwrap_or_else(|early| early.duration());
        let recently = |at| distance(at) < REPLACED_CERTIFICATE_GRACE;
        self.key == *key || self.previous_key == Some(*key) && self.replaced.is_none_or(recently)
    }

    /// Whether a caller that owns the key `shown`, and requests a certificate for the key
    /// `requested`, is this node repeating a request whose response was lost.
    ///
    /// The requested key alone proves nothing, because a signing request is not a secret and can be
    /// replayed by anyone who has seen it. Once the node has used its new key, the response is known
    /// to have arrived.
    pub fn is_repeated_request(&self, shown: &KeyDigest, requested: &KeyDigest) -> bool {
        self.key == *requested && self.key != *shown && self.uses_key(shown)
    }

    /// Whether the node may have got a certificate for this key, valid from this time, after the
    /// backup that this record is from. It may then connect with it, too.
    pub fn may_have_renewed_to(&self, key: &KeyDigest, valid_from: SystemTime) -> bool {
        let is_newer = valid_from > self.valid_from && self.previous_key != Some(*key);
        self.is_restored && is_newer
    }

    /// Whether this is the key that the node uses, as far as is known: the newest one, or the
    /// previous one if the node may not have received the newest certificate.
    pub fn uses_key(&self, key: &KeyDigest) -> bool {
        self.key == *key || self.is_unconfirmed() && self.previous_key == Some(*key)
    }

    /// The root of the certificate that the node uses, as far as is known. It may not have received
    /// the newest one.
    pub fn root_in_use(&self) -> RootDigest {
        self.verified.filter(|_| self.is_unconfirmed()).unwrap_or(self.issuer)
    }

    /// Whether the roots of its newest certificate and of the one in use are both accepted.
    /// Otherwise it is excluded, and a join token alone does not bring it back.
    pub fn has_accepted_root(&self, is_accepted: impl Fn(RootDigest) -> bool) -> bool {
        is_accepted(self.issuer) && is_accepted(self.root_in_use())
    }

    /// Whether a use of this key must be recorded, because it ends the acceptance of others: of the
    /// previous key, or of those that the node may have got after a backup.
    pub fn is_confirmed_by(&self, key: &KeyDigest) -> bool {
        self.key == *key && (self.is_unconfirmed() || self.is_restored)
    }

    /// Whether it is still unknown if the node has received its newest certificate.
    pub fn is_unconfirmed(&self) -> bool {
        self.previous_key.is_some() && self.replaced.is_none()
    }
}
