//! Alerts for operators.

use std::time::SystemTime;

use crate::{wire_enum, wire_struct};

/// The kind of an alert.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum AlertKind {
    /// No node has enough resources for a task. Raised by the orchestrator.
    NoCapacity,
    /// A worker is down.
    NodeDown,
    /// A member is far behind the leader, or cannot catch up.
    MemberLagging,
    /// A certificate expires soon.
    CertificateExpires,
    /// A member has little disk space left.
    DiskLow,
    /// A member does not respond to the leader.
    MemberDown,
    /// A CA rotation cannot complete.
    CaRotationBlocked,
    /// The keys and values have nearly reached the quota.
    QuotaNearlyReached,
    /// A member's background task fails repeatedly, or makes no progress.
    BackgroundTaskFailing,
    /// The data that rollback points preserve has nearly reached its limit.
    PointsNearLimit,
    /// A member's keys differ from the other members' keys at the same revision.
    DataDiffers,
    /// A controller fails repeatedly for the same object.
    ControllerFailing,
    /// The tasks in one slot fail repeatedly.
    CrashLoop,
    /// Most workers are unreachable. This suggests a network failure, so none of them is marked as
    /// down.
    WorkersUnreachable,
    /// Existing objects violate an index that was added later.
    IndexConflict,
    /// The root was replaced after the last backup.
    BackupOutdated,
    /// A worker is connected, but reports that it cannot run tasks.
    WorkerUnhealthy,
    /// Two running processes use the certificate of the same worker.
    DuplicateWorker,
    /// An archiver has stopped, keeps failing, or has fallen behind.
    BackupOverdue,
}
wire_enum!(AlertKind {
    0 => NoCapacity, 1 => NodeDown, 2 => MemberLagging, 3 => CertificateExpires, 4 => DiskLow,
    5 => MemberDown, 6 => CaRotationBlocked, 7 => QuotaNearlyReached, 8 => BackgroundTaskFailing,
    9 => PointsNearLimit, 10 => DataDiffers,
    11 => ControllerFailing, 12 => CrashLoop, 13 => WorkersUnreachable,
    14 => IndexConflict,
    15 => BackupOutdated, 16 => WorkerUnhealthy, 17 => DuplicateWorker, 18 => BackupOverdue,
});

impl AlertKind {
    /// All kinds.
    pub const ALL: [Self; 19] = [
        Self::NoCapacity,
        Self::NodeDown,
        Self::MemberLagging,
        Self::CertificateExpires,
        Self::DiskLow,
        Self::MemberDown,
        Self::CaRotationBlocked,
        Self::QuotaNearlyReached,
        Self::BackgroundTaskFailing,
        Self::PointsNearLimit,
        Self::DataDiffers,
        Self::ControllerFailing,
        Self::CrashLoop,
        Self::WorkersUnreachable,
        Self::IndexConflict,
        Self::BackupOutdated,
        Self::WorkerUnhealthy,
        Self::DuplicateWorker,
        Self::BackupOverdue,
    ];

    /// The name of this kind in commands and their output, such as `node-down`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoCapacity => "no-capacity",
            Self::NodeDown => "node-down",
            Self::MemberLagging => "member-lagging",
            Self::CertificateExpires => "certificate-expires",
            Self::DiskLow => "disk-low",
            Self::MemberDown => "member-down",
            Self::CaRotationBlocked => "ca-rotation-blocked",
            Self::QuotaNearlyReached => "quota-nearly-reached",
            Self::BackgroundTaskFailing => "background-task-failing",
            Self::PointsNearLimit => "points-near-limit",
            Self::DataDiffers => "data-differs",
            Self::ControllerFailing => "controller-failing",
            Self::CrashLoop => "crash-loop",
            Self::WorkersUnreachable => "workers-unreachable",
            Self::IndexConflict => "index-conflict",
            Self::BackupOutdated => "backup-outdated",
            Self::WorkerUnhealthy => "worker-unhealthy",
            Self::DuplicateWorker => "duplicate-worker",
            Self::BackupOverdue => "backup-overdue",
        }
    }
}

/// A problem that an operator should know about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Alert {
    /// The kind of problem.
    pub kind: AlertKind,
    /// The affected service, node or member.
    pub subject: String,
    /// The most recent human-readable description of the problem.
    pub text: String,
    /// When the alert was first raised since it was last resolved.
    pub first: SystemTime,
    /// When the alert was last raised.
    pub last: SystemTime,
    /// How often the alert was raised since `first`.
    pub count: u64,
    /// When the alert was resolved; `None` while it is active.
    pub ended: Option<SystemTime>,
}
wire_struct!(Alert {
    kind, subject, text, first as millis, last as millis, count, ended as optional_millis
});

impl Alert {
    /// An active alert that was raised once, at the time `at`.
    pub fn new(
        kind: AlertKind,
        subject: impl Into<String>,
        text: impl Into<String>,
        at: SystemTime,
    ) -> Self {
        let subject = subject.into();
        let text = text.into();
        Self { kind, subject, text, first: at, last: at, count: 1, ended: None }
    }
}
