//! Names the settings and operations that a message advises its reader to use.
//!
//! The right name depends on the program. In a manager that links the library, a member's address
//! is set with `Config::advertise_addr`, while the `raft-kv` binary has the option
//! `--advertise-addr`. Messages therefore contain an [`Advice`], which is displayed with the
//! library's name unless the program has [registered](Advice::use_names) its own.
//!
//! Commands that administer a running cluster, such as `raft-kv node ls`, need no such treatment,
//! because they work with every cluster. The state machine must never use this module, because its
//! results have to be identical on all members.

use std::fmt;
use std::sync::{PoisonError, RwLock};

/// Returns a program's name for a setting or an operation.
pub type AdviceNames = fn(Advice) -> &'static str;

static NAMES: RwLock<AdviceNames> = RwLock::new(Advice::library_name);

/// A setting or an operation of this process that a message refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Advice {
    /// Starts a member.
    Start,
    /// The addresses of the other members.
    MemberList,
    /// The address at which other members reach a member.
    AdvertiseAddr,
    /// The address on which a member serves the etcd API.
    ClientAddr,
    /// Forbids a member to bootstrap a cluster.
    NoCreate,
    /// The token with which a member joins.
    Token,
    /// Creates a join token.
    NewJoinToken,
    /// Replaces the cluster token.
    ReplaceClusterToken,
    /// Gives a token to a member whose certificate is no longer valid.
    Readmission,
    /// The unlock key of a cluster with autolock.
    UnlockKey,
    /// The certificate of a custom root CA.
    RootCertificate,
    /// The signing key of a custom root CA.
    RootKey,
    /// The program that signs certificates if the cluster does not hold the key.
    ExternalSigner,
    /// The CA that issues the certificates of peers.
    PeerRoots,
    /// Obtains a certificate with a token.
    Enroll,
    /// Overrides a safety check.
    Force,
    /// The key with which a backup is encrypted.
    BackupKey,
    /// Creates a backup key.
    NewBackupKey,
    /// Allows a backup without a key, although it then lacks secrets.
    BackupWithoutSecrets,
    /// Restores a backup.
    Restore,
    /// The point in time to restore.
    RestoreTo,
    /// How much a restore adds to the revision.
    RaiseRevision,
    /// Makes a restore replace all secrets.
    NewSecrets,
    /// Allows a restore to lose secret objects.
    AllowLoss,
    /// Allows a restore to undo revocations.
    UndoRevocations,
    /// Checks a data directory.
    Check,
    /// Makes a recovery discard a damaged log.
    WithoutLog,
}

impl Advice {
    /// Makes all later messages of this process use these `names`.
    pub fn use_names(names: AdviceNames) {
        *NAMES.write().unwrap_or_else(PoisonError::into_inner) = names;
    }

    fn library_name(self) -> &'static str {
        match self {
            Self::Start => "`Node::start`",
            Self::MemberList => "`Config::join`",
            Self::AdvertiseAddr => "`Config::advertise_addr`",
            Self::ClientAddr => "`Config::client_addr`",
            Self::NoCreate => "`Config::no_create`",
            Self::Token => "the token in `Config::join`",
            Self::NewJoinToken => "`Client::create_token`",
            Self::ReplaceClusterToken => "`Client::add_token`",
            Self::Readmission => "`Config::readmission`",
            Self::UnlockKey => "`Config::unlock_key`",
            Self::RootCertificate => "`Config::custom_root`",
            Self::RootKey => "`CustomRoot::key`",
            Self::ExternalSigner => "the setting `external_signer`",
            Self::PeerRoots => "the roots in `PeerCertificates`",
            Self::Enroll => "`raft_kv::enroll`",
            Self::Force => "the argument `force`",
            Self::BackupKey => "the argument or field `key`",
            Self::NewBackupKey => "`BackupKey::generate`",
            Self::BackupWithoutSecrets => "`Encryption::AllowLoss`",
            Self::Restore => "`restore_backup`",
            Self::RestoreTo => "`RestorePlan::to`",
            Self::RaiseRevision => "`RestorePlan::raise`",
            Self::NewSecrets => "`RestorePlan::new_secrets`",
            Self::AllowLoss => "`RestorePlan::allow_loss`",
            Self::UndoRevocations => "`RestorePlan::undo_revocations`",
            Self::Check => "`check_data_dir`",
            Self::WithoutLog => "`RecoverOptions::without_log`",
        }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = *NAMES.read().unwrap_or_else(PoisonError::into_inner);
        f.write_str(names(*self))
    }
}
