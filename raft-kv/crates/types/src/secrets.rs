//! The inventory of all secrets: what each secret protects, where it is stored, and how it is
//! replaced after a key compromise.
//!
//! The page docs/src/reference/threat-model.md is generated from this inventory. If you add a
//! secret, the process test `compromise` does not compile until it covers that secret too.

use easy_ext::ext;

use crate::{Role, SecretLocation};

/// How a secret is replaced after a key compromise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Replacement {
    /// `raft-kv ca rotate --stolen` replaces the secret. The text describes how.
    Automatic(&'static str),
    /// Only the secret's owner can replace it. The text describes how.
    ByOwner(&'static str),
}

macro_rules! secrets {
    ($($variant:ident {
        name: $name:literal,
        gives: $gives:literal,
        holders: $holders:literal,
        place: $place:literal,
        replacement: $replacement:expr,
    })*) => {
        /// A kind of secret.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Secret {
            $(#[doc = concat!("The ", $name, ".")] $variant,)*
        }

        impl Secret {
            /// All kinds of secrets.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The human-readable name.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Describes what an attacker can do with it.
            pub fn gives(self) -> &'static str {
                match self { $(Self::$variant => $gives,)* }
            }

            /// The nodes and people that hold the secret.
            pub fn holders(self) -> &'static str {
                match self { $(Self::$variant => $holders,)* }
            }

            /// Where it is stored.
            pub fn place(self) -> &'static str {
                match self { $(Self::$variant => $place,)* }
            }

            /// How it is replaced.
            pub fn replacement(self) -> Replacement {
                use Replacement::{Automatic, ByOwner};
                match self { $(Self::$variant => $replacement,)* }
            }
        }
    };
}

secrets! {
    RootKey {
        name: "root key",
        gives: "impersonate a member to clients",
        holders: "members, or an external signer",
        place: "the state, encrypted with the data key",
        replacement: Automatic("the root is replaced, and its signatures are no longer accepted"),
    }
    DataKey {
        name: "data key",
        gives: "decrypt the secrets in a copy of the log, the state or a backup",
        holders: "members",
        place: "the file `keyring`, and encrypted backups",
        replacement: Automatic("a new key is distributed without being written to the log"),
    }
    MemberKey {
        name: "member key",
        gives: "decrypt the file `keyring` of one member",
        holders: "that member",
        place: "the same file; with autolock, encrypted with the unlock key",
        replacement: Automatic("the member is removed, so its keyring receives no new keys"),
    }
    NodeKey {
        name: "certificate key",
        gives: "do anything that the node is allowed to do",
        holders: "its node",
        place: "the file `key.pem`; with autolock, a member has it only in `keyring`",
        replacement: Automatic(
            "nodes named with `--remove` are removed, as are administrators not named with \
             `--keep`; all other nodes get new keys"
        ),
    }
    ClusterToken {
        name: "cluster token",
        gives: "add members and administrators (with autolock, this also requires the unlock key)",
        holders: "members and operators",
        place: "the members' token files, and the state, encrypted with the data key",
        replacement: Automatic("it is deleted"),
    }
    JoinToken {
        name: "join token",
        gives: "add nodes with the token's role (with autolock, adding a member also requires \
                the unlock key)",
        holders: "members, and machines that join",
        place: "the state, encrypted with the data key",
        replacement: Automatic("all are deleted"),
    }
    LoginKey {
        name: "login key",
        gives: "forge a login token for any user, including root",
        holders: "members",
        place: "the state, encrypted with the data key",
        replacement: Automatic("it is deleted immediately, and replaced along with the data key"),
    }
    UnlockKey {
        name: "unlock key",
        gives: "decrypt the disks of all members",
        holders: "operators, and running members",
        place: "outside the cluster, and the state, encrypted with the data key",
        replacement: Automatic("a new key is generated and printed"),
    }
    ObjectKey {
        name: "object key",
        gives: "decrypt objects of the kind `secret`",
        holders: "members",
        place: "the state, encrypted with the data key",
        replacement: Automatic("a new key encrypts what is written from then on"),
    }
    Password {
        name: "password",
        gives: "log in as the user, or use the hash to guess the password offline",
        holders: "its user; members have the hash",
        place: "only the hash is stored: encrypted in the state, but unencrypted in the \
                snapshots of `raft-kv \
                etcd` and in exports",
        replacement: ByOwner("set new ones with `raft-kv passwd USER`"),
    }
    BackupKey {
        name: "backup key",
        gives: "read backups with all their secrets, and forge backups",
        holders: "operators and archivers",
        place: "a file of your choice",
        replacement: ByOwner("the old ones are rejected; create one with `raft-kv backup key`, and \
                              start a new archive with it"),
    }
    ExternalCredential {
        name: "credential of another system",
        gives: "use an external signer or object storage, or pose as a member with the key of \
                `etcd-key`",
        holders: "the members and archivers that are configured with it",
        place: "their settings and environment",
        replacement: ByOwner("replace any that were stored on a compromised machine"),
    }
    StoredSecret {
        name: "secret in a value or an object",
        gives: "access whatever the secret protects",
        holders: "members and clients that may read it; for an object of the kind `secret`, only \
                  managers and the workers whose tasks refer to it",
        place: "the log, the state and backups; only objects of the kind `secret` are encrypted",
        replacement: ByOwner("replace them at their source, including `secret` objects"),
    }
}

#[ext(RoleSecretsExt)]
#[doc(hidden)]
pub impl Role {
    /// A human-readable description of the nodes that have this role.
    fn holders(self) -> &'static str {
        match self {
            Self::Manager => "voter or read replica",
            role => role.as_str(),
        }
    }

    /// Describes what an attacker who controls such a node can do until the node is removed.
    fn attacker_can(self) -> &'static str {
        match self {
            Self::Manager => {
                "do anything, because every member is fully trusted and holds all data and \
                 secrets"
            }
            Self::Client => {
                "use the client's permissions, which are unlimited for an \
                             administrator"
            }
            Self::Worker => {
                "read the worker's tasks and the objects that they refer to, and report a false \
                 status for these tasks"
            }
        }
    }
}

impl SecretLocation {
    /// The kind of secret that is stored here.
    pub fn secret(&self) -> Secret {
        match self {
            Self::Authority(_) => Secret::RootKey,
            Self::Token(id) if id == crate::CLUSTER_TOKEN_ID => Secret::ClusterToken,
            Self::Token(_) => Secret::JoinToken,
            Self::User(_) => Secret::Password,
            Self::UnlockKey => Secret::UnlockKey,
            Self::ObjectKey(_) => Secret::ObjectKey,
        }
    }
}
