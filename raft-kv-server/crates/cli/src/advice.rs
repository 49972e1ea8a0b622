//! The options and commands that appear in the library's messages when it runs in this program.

use raft_kv::serving::Advice;

/// Returns the option or command of `raft-kv` that corresponds to `advice`.
pub(crate) fn option_name(advice: Advice) -> &'static str {
    match advice {
        Advice::Start => "`raft-kv start`",
        Advice::MemberList => "--join",
        Advice::AdvertiseAddr => "--advertise-addr",
        Advice::ClientAddr => "--etcd-addr",
        Advice::NoCreate => "--no-create",
        Advice::Token => "RAFT_KV_TOKEN",
        Advice::NewJoinToken => "`raft-kv token create`",
        Advice::ReplaceClusterToken => "`raft-kv token rotate cluster`",
        Advice::Readmission => "`raft-kv start --token-file FILE`",
        Advice::UnlockKey => "RAFT_KV_UNLOCK_KEY",
        Advice::RootCertificate => "--ca-cert",
        Advice::RootKey => "--ca-key",
        Advice::ExternalSigner => "--external-signer",
        Advice::PeerRoots => "--peer-trusted-ca-file",
        Advice::Enroll => "`raft-kv enroll`",
        Advice::Force => "--force",
        Advice::BackupKey => "--key-file",
        Advice::NewBackupKey => "`raft-kv backup key FILE`",
        Advice::BackupWithoutSecrets => "--allow-loss",
        Advice::Restore => "`raft-kv backup restore`",
        Advice::RestoreTo => "--to",
        Advice::RaiseRevision => "--raise-revision",
        Advice::NewSecrets => "--new-secrets",
        Advice::AllowLoss => "--allow-loss",
        Advice::UndoRevocations => "--undo-revocations",
        Advice::Check => "`raft-kv check --data-dir DIR`",
        Advice::WithoutLog => "--without-log",
    }
}

/// Like [`option_name`], for a member that is configured with etcd's options.
pub(crate) fn etcd_option_name(advice: Advice) -> &'static str {
    match advice {
        Advice::MemberList => "--initial-cluster",
        other => option_name(other),
    }
}
