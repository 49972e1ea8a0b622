//! The classes of replicated state, and the table of what each operation does with each class.
//!
//! A new class, operation or key family does not compile until it has entries in the table.
//! Operations that select state consult the table directly, and a test in the store checks that the
//! other operations agree with it. The page docs/src/reference/state.md is generated from the
//! table.

use bytes::Bytes;
use easy_ext::ext;
use serde::Serialize;

use crate::kv::KeyRange;
use crate::limits::ORCHESTRATION_PREFIX;
use crate::{LeaseId, wire_enum, wire_struct};

/// Declares an enum whose variants have a name, and the list of all variants.
macro_rules! listed {
    (
        $(#[$meta:meta])*
        $name:ident { $($(#[doc = $doc:literal])+ $variant:ident = $text:literal,)* }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum $name {
            $($(#[doc = $doc])+ $variant,)*
        }

        impl $name {
            /// All variants, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The human-readable name.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }

            /// A sentence that describes this variant.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),+).trim_start(),)*
                }
            }
        }
    };
}

listed! {
    /// The purpose of a piece of replicated state, which determines how each operation treats it.
    StateClass {
        /// Keys without a lease, outside `_rk/`.
        UserData = "data",
        /// The desired state: an orchestrator's objects and their index entries.
        Desired = "desired",
        /// The observed state: tasks, the status of tasks and objects, workers, and alerts.
        Observed = "observed",
        /// Leases and their keys, such as locks, elections and the sessions of workers.
        Leased = "leased",
        /// Fences, the definitions of indexes, the key for session tokens, and the responses kept
        /// for retries.
        Control = "control",
        /// Roots, nodes, revocations, join tokens, data keys, users, passwords and roles.
        Security = "security",
        /// The cluster's ID and version, and its members with their alarms.
        Membership = "membership",
        /// The quota, the retention, and schedules of rollback points.
        Settings = "settings",
        /// Older versions of keys, their authors, and rollback points.
        History = "history",
    }
}
wire_enum!(StateClass {
    1 => UserData,
    2 => Desired,
    3 => Observed,
    4 => Leased,
    5 => Control,
    6 => Security,
    7 => Membership,
    8 => Settings,
    9 => History,
});

listed! {
    /// An operation that affects the whole replicated state, or that can affect state of any class.
    Operation {
        /// A key counts as leased if it has a lease now, or had one at the rollback point.
        Rollback = "rollback",
        /// Objects depend on each other, so they can only be rolled back together.
        Undo = "undo",
        /// Over the network, a range must contain all keys below `_rk/` or none. Leases themselves
        /// stay.
        DeleteRange = "delete of a range",
        /// Versions that a rollback point needs are kept.
        Compaction = "compaction",
        /// Even if the quota is exceeded, the cluster accepts changes to fences, alerts, workers,
        /// their sessions, and existing tasks.
        Quota = "quota",
        /// Only changes to keys are shown; nothing else creates a revision.
        History = "history and diff",
        /// A watch reports the same changes as the history.
        Watch = "watch",
        /// Secrets can only be restored with the backup's key.
        Backup = "backup",
        /// Only full backups contain rollback points and the responses kept for retries.
        Archive = "archive",
        /// Every lease restarts with its full TTL, and fences must be acquired again.
        Restore = "restore",
        /// A recovery acts like a restore, but keeps the rollback points whose revision is known to
        /// be committed.
        Recover = "recover",
    }
}

listed! {
    /// The effect of an [`Operation`] on a [`StateClass`].
    Effect {
        /// The state returns to an earlier version.
        Reverted = "reverted",
        /// The state is not changed.
        Kept = "kept",
        /// The operation fails, and changes nothing.
        Rejected = "rejected",
        /// The state is deleted.
        Deleted = "deleted",
        /// The keys count towards the quota.
        Counted = "counted",
        /// Changes to the keys are reported.
        Shown = "shown",
        /// The backup or archive contains the state.
        Copied = "copied",
        /// The state is rebuilt from a full backup and the archived changes.
        Replayed = "replayed",
        /// The state is kept, but all earlier fences become invalid.
        Closed = "closed",
        /// The new cluster replaces the state with its own.
        Replaced = "replaced",
        /// The operation does not apply to this class.
        Omitted = "–",
    }
}

impl StateClass {
    /// The class of a key that is attached to `lease`; 0 for none.
    pub fn of_key(key: &[u8], lease: LeaseId) -> Self {
        match key.starts_with(ORCHESTRATION_PREFIX.as_bytes()) {
            _ if lease != 0 => Self::Leased,
            false => Self::UserData,
            // A manager's process can also write reserved keys that belong to no family. The safe
            // choice is to leave those keys alone.
            true => KeyFamily::of(key).map_or(Self::Observed, KeyFamily::class),
        }
    }
}

#[ext(StateClassExt)]
#[doc(hidden)]
pub impl StateClass {
    /// Returns the effect of `operation` on this class.
    fn effect(self, operation: Operation) -> Effect {
        use Effect::*;
        #[rustfmt::skip]
        let [data, desired, observed, leased, control, security, membership, settings, history] = match operation {
            Operation::Rollback        => [Reverted, Reverted, Kept,    Kept,    Kept,    Kept,    Kept,     Kept,    Kept],
            Operation::Undo            => [Reverted, Rejected, Kept,    Kept,    Kept,    Kept,    Kept,     Kept,    Kept],
            Operation::DeleteRange     => [Deleted,  Deleted,  Deleted, Deleted, Kept,    Kept,    Kept,     Kept,    Kept],
            Operation::Compaction      => [Kept,     Kept,     Kept,    Kept,    Kept,    Kept,    Kept,     Kept,    Deleted],
            Operation::Quota           => [Counted,  Counted,  Counted, Counted, Counted, Omitted, Omitted,  Omitted, Omitted],
            Operation::History         => [Shown,    Shown,    Shown,   Shown,   Shown,   Omitted, Omitted,  Omitted, Shown],
            Operation::Watch           => [Shown,    Shown,    Shown,   Shown,   Shown,   Omitted, Omitted,  Omitted, Shown],
            Operation::Backup          => [Copied,   Copied,   Copied,  Copied,  Copied,  Copied,  Copied,   Copied,  Copied],
            Operation::Archive         => [Replayed, Replayed, Replayed, Copied, Replayed, Copied, Copied,   Copied,  Replayed],
            Operation::Restore         => [Kept,     Kept,     Kept,    Kept,    Closed,  Kept,    Replaced, Kept,    Deleted],
            Operation::Recover         => [Kept,     Kept,     Kept,    Kept,    Closed,  Kept,    Replaced, Kept,    Deleted],
        };

        match self {
            Self::UserData => data,
            Self::Desired => desired,
            Self::Observed => observed,
            Self::Leased => leased,
            Self::Control => control,
            Self::Security => security,
            Self::Membership => membership,
            Self::Settings => settings,
            Self::History => history,
        }
    }
}

/// Whether a key is outside [`ORCHESTRATION_PREFIX`].
pub fn is_user_key(key: &[u8]) -> bool {
    !key.starts_with(ORCHESTRATION_PREFIX.as_bytes())
}

listed! {
    /// A group of reserved keys that share the first path segment after [`ORCHESTRATION_PREFIX`].
    /// That segment is the family's name.
    KeyFamily {
        /// Objects.
        Object = "o",
        /// Objects by name, label and reference.
        ObjectIndex = "oi",
        /// The definitions of indexes.
        IndexDefinition = "d",
        /// The status of objects.
        ObjectStatus = "x",
        /// Tasks.
        Task = "t",
        /// The status of tasks.
        TaskStatus = "s",
        /// Tasks by node.
        TaskByNode = "tn",
        /// Tasks by service and slot.
        TaskBySlot = "ts",
        /// Tasks by desired state.
        TaskByDesired = "td",
        /// Tasks by label.
        TaskByLabel = "tl",
        /// For each slot, the failures of its deleted tasks.
        SlotFailures = "n",
        /// The records of workers.
        Worker = "w",
        /// The workers that have a session.
        Session = "a",
        /// When the cluster was last restored, and the workers that have named their tasks since.
        Restore = "r",
        /// Alerts.
        Alert = "e",
        /// Fences. The one without a name belongs to the store's own loops.
        Fence = "f",
        /// The key that encrypts session tokens.
        SessionKey = "k",
    }
}

/// The common prefix of the keys of [`StateClass::Desired`], and of no others.
pub const DESIRED_PREFIX: &str = "_rk/o";

impl KeyFamily {
    /// The family of a reserved key; `None` for all other keys.
    #[inline]
    pub fn of(key: &[u8]) -> Option<Self> {
        let first = key
            .strip_prefix(ORCHESTRATION_PREFIX.as_bytes())?
            .split(|byte| *byte == b'/')
            .next()?;
        Self::ALL.iter().copied().find(|family| family.name().as_bytes() == first)
    }

    /// The range of this family's keys that have more segments after its name.
    pub fn keys(self) -> KeyRange {
        KeyRange::prefix(format!("{ORCHESTRATION_PREFIX}{}/", self.name()))
    }

    /// The class of its keys.
    pub fn class(self) -> StateClass {
        match self {
            Self::Object | Self::ObjectIndex => StateClass::Desired,
            Self::ObjectStatus
            | Self::Task
            | Self::TaskStatus
            | Self::TaskByNode
            | Self::TaskBySlot
            | Self::TaskByDesired
            | Self::TaskByLabel
            | Self::SlotFailures
            | Self::Worker
            | Self::Restore
            | Self::Alert => StateClass::Observed,
            Self::Session => StateClass::Leased,
            Self::Fence | Self::IndexDefinition | Self::SessionKey => StateClass::Control,
        }
    }

    /// Whether this family's keys can be written even when space is short. Without these keys, a
    /// full cluster could not elect a new leading manager, keep track of its workers, or stop their
    /// tasks.
    ///
    /// The exemption is safe because each key's size is limited. The number of keys is also
    /// limited, either directly or by the number of workers or tasks.
    pub fn is_essential(self) -> bool {
        match self {
            Self::Fence | Self::SessionKey => true,
            Self::Worker | Self::Session | Self::Restore | Self::Alert => true,
            Self::Task | Self::TaskStatus | Self::TaskByNode | Self::TaskByDesired => true,
            // This record replaces a task that is being deleted.
            Self::SlotFailures => true,
            // These keys are written only when a task is created. As a result, creating a task
            // requires free space, unless a worker claims the task after a restore.
            Self::TaskBySlot | Self::TaskByLabel => false,
            Self::Object | Self::ObjectIndex | Self::ObjectStatus => false,
            Self::IndexDefinition => false,
        }
    }
}

/// The value of a key of [`KeyFamily::Fence`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FenceRecord {
    /// The highest term that has acquired the fence. It never decreases.
    pub term: u64,
    /// Whether the cluster has been restored or recovered since the fence was acquired, in which
    /// case higher terms may have been lost.
    pub is_closed: bool,
}
wire_struct!(FenceRecord { term, is_closed });

/// A key that differs, but that a rollback or an undo leaves unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptKey {
    /// The key.
    pub key: Bytes,
    /// The reason: [`StateClass::Leased`], [`StateClass::Observed`] or [`StateClass::Control`].
    pub class: StateClass,
}
wire_struct!(KeptKey { key, class });

/// The number of differing keys that a rollback or an undo leaves unchanged, by class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct KeptCounts {
    /// See [`StateClass::Leased`].
    pub leased: u64,
    /// See [`StateClass::Observed`].
    pub observed: u64,
    /// See [`StateClass::Control`].
    pub control: u64,
}
wire_struct!(KeptCounts { leased, observed, control });

impl KeptCounts {
    /// Adds two sets of counts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            leased: self.leased + other.leased,
            observed: self.observed + other.observed,
            control: self.control + other.control,
        }
    }

    /// The total across all classes.
    pub fn total(self) -> u64 {
        self.leased + self.observed + self.control
    }
}

#[ext(KeptCountsExt)]
#[doc(hidden)]
pub impl KeptCounts {
    /// Counts one key of `class`.
    ///
    /// # Panics
    /// Panics unless `class` is `Leased`, `Observed` or `Control`, because no other keys are ever
    /// kept.
    fn add(&mut self, class: StateClass) {
        match class {
            StateClass::Leased => self.leased += 1,
            StateClass::Observed => self.observed += 1,
            StateClass::Control => self.control += 1,
            other => unreachable!("no key of the class {other:?} is kept"),
        }
    }
}

impl std::fmt::Display for KeptCounts {
    /// For example, "1 key with a lease; 4 keys of tasks, workers or alerts".
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = [
            (self.leased, "with a lease"),
            (self.observed, "of tasks, workers or alerts"),
            (self.control, "of fences or index definitions"),
        ];

        let parts = parts.into_iter().filter(|(keys, _)| *keys > 0);
        let parts = parts
            .map(|(keys, what)| format!("{keys} key{} {what}", if keys == 1 { "" } else { "s" }));
        f.write_str(&parts.collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_class_of_their_family_unless_they_are_leased() {
        for (key, lease, class) in [
            ("app/a", 0, StateClass::UserData),
            ("_rk", 0, StateClass::UserData),
            ("app/a", 7, StateClass::Leased),
            ("_rk/o/service/1", 0, StateClass::Desired),
            ("_rk/other", 0, StateClass::Observed),
            ("_rk/f", 0, StateClass::Control),
            ("_rk/f/scheduler", 0, StateClass::Control),
        ] {
            assert_eq!(StateClass::of_key(key.as_bytes(), lease), class, "{key}");
        }
    }

    #[test]
    fn one_prefix_covers_the_desired_state() {
        for family in KeyFamily::ALL {
            let is_covered =
                format!("{ORCHESTRATION_PREFIX}{}", family.name()).starts_with(DESIRED_PREFIX);
            assert_eq!(is_covered, family.class() == StateClass::Desired, "{family:?}");
        }
    }
}
