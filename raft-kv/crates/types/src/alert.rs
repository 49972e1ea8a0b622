//! Alerts for operators, and the table that defines their causes.
//!
//! The library, the command line, the console, the metrics and the page *Alerts* of the manual all
//! derive what they say about a cause from this table.

use std::time::{Duration, SystemTime};

use crate::{wire_enum, wire_struct};

/// How urgently an alert needs attention.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AlertSeverity {
    /// The problem can wait until working hours.
    Warning,
    /// Writes are failing, or the cluster's availability or data is at risk.
    Critical,
}

impl AlertSeverity {
    /// The name of this severity in metrics and in the output of commands.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// Who detects the cause of an alert, and where the alert is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AlertScope {
    /// Each member checks itself, even without a quorum. The alert's subject begins with that
    /// member's ID, and the alert is kept only in memory.
    Member,
    /// The leader checks the cluster. The alert is kept only in memory.
    Cluster,
    /// The alert is about workers, tasks or objects. It is stored as a key, so it can be watched,
    /// and it remains readable after it has ended. Managers can raise such alerts themselves.
    Orchestration,
}

/// Defines [`AlertKind`]. Each row has the variant's tag on the wire, the cause's name, severity and
/// scope, its waiting time in seconds, its summary, and its runbook.
macro_rules! alert_kinds {
    ($(
        $tag:literal => $variant:ident($name:literal, $severity:ident, $scope:ident, $wait:expr):
            $summary:literal, $runbook:literal;
    )*) => {
        /// The cause of an alert.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[non_exhaustive]
        pub enum AlertKind {
            $(#[doc = $summary] $variant,)*
        }
        wire_enum!(AlertKind { $($tag => $variant),* });

        impl AlertKind {
            /// All causes, with the critical ones first.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name of this cause in commands and metrics, such as `member-down`.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// How urgently this cause needs attention.
            pub fn severity(self) -> AlertSeverity {
                match self { $(Self::$variant => AlertSeverity::$severity,)* }
            }

            /// Who detects this cause.
            pub fn scope(self) -> AlertScope {
                match self { $(Self::$variant => AlertScope::$scope,)* }
            }

            /// How long the problem must last without interruption before the alert is raised.
            pub fn waiting_time(self) -> Duration {
                match self { $(Self::$variant => Duration::from_secs($wait),)* }
            }

            /// Describes the problem in general, without naming its subject.
            pub fn summary(self) -> &'static str {
                match self { $(Self::$variant => $summary,)* }
            }

            /// The section of the manual that says what to do, as a path below `docs/src`.
            pub fn runbook(self) -> &'static str {
                match self { $(Self::$variant => $runbook,)* }
            }
        }
    };
}

alert_kinds! {
    19 => NoLeader("no-leader", Critical, Member, 5):
        "A member knows of no leader, so it cannot serve writes.",
        "operate/troubleshooting.md#find-the-missing-members";
    20 => WritesStalled("writes-stalled", Critical, Member, 10):
        "A member has a leader, but its writes make no progress.",
        "operate/troubleshooting.md#a-member-is-slow-or-behind";
    21 => WritesRefused("writes-refused", Critical, Cluster, 0):
        "The cluster rejects new data, because of full disks, the quota or an alarm, or because it \
         is new or restored and still lacks voters.",
        "operate/troubleshooting.md#writes-fail";
    22 => WritesBlocked("writes-blocked", Critical, Cluster, 5):
        "All writes have to wait for a job, such as a large delete.",
        "operate/monitoring.md#jobs";
    5 => MemberDown("member-down", Critical, Cluster, 3):
        "A member does not respond to the leader.",
        "operate/troubleshooting.md#find-the-missing-members";
    4 => DiskLow("disk-low", Critical, Member, 0):
        "A member has less free disk space than its reserve.",
        "operate/quota.md#low-disk-space";
    10 => DataDiffers("data-differs", Critical, Cluster, 0):
        "A member's keys differ from the other members' keys at the same revision.",
        "operate/repair.md#members-are-compared";
    18 => BackupOverdue("backup-overdue", Critical, Cluster, 0):
        "An archiver has stopped, keeps failing, or has fallen behind.",
        "operate/backup.md#monitor-your-backups";

    2 => MemberLagging("member-lagging", Warning, Cluster, 3):
        "A member is more than 10,000 log entries behind the leader, or cannot catch up.",
        "operate/troubleshooting.md#a-member-cannot-catch-up";
    23 => FrequentElections("frequent-elections", Warning, Cluster, 0):
        "Five leaders were elected within five minutes, and the last one less than a minute ago.",
        "operate/troubleshooting.md#a-member-is-slow-or-behind";
    27 => RuntimeBlocked("runtime-blocked", Warning, Cluster, 0):
        "A member has given up the leadership because its Tokio runtime was blocked. The alert \
         ends a minute after the runtime has resumed.",
        "get-started/link.md#do-not-block-the-runtime";
    24 => LearnerNotPromoted("learner-not-promoted", Warning, Member, 60 * 60):
        "A new member has not become a voter.",
        "operate/troubleshooting.md#a-member-is-slow-or-behind";
    25 => DataReplaced("data-replaced", Warning, Member, 0):
        "A member has replaced damaged or outdated data, so its disk may be failing.",
        "operate/repair.md#what-you-should-do";
    8 => BackgroundTaskFailing("background-task-failing", Warning, Member, 0):
        "A member's background task fails repeatedly, or makes no progress.",
        "operate/troubleshooting.md#a-background-task-is-failing";
    26 => UpgradeUnfinished("upgrade-unfinished", Warning, Member, 24 * 60 * 60):
        "A member supports a newer cluster version than some of the other members.",
        "operate/members.md#upgrade";
    7 => QuotaNearlyReached("quota-nearly-reached", Warning, Cluster, 0):
        "The keys and values use more than 80% of the quota.",
        "operate/quota.md#show-and-set-the-quota";
    9 => PointsNearLimit("points-near-limit", Warning, Cluster, 0):
        "Rollback points use more than 80% of their limit, or of the disk space that is left for \
         them.",
        "operate/rollback.md#what-it-costs";
    3 => CertificateExpires("certificate-expires", Warning, Cluster, 0):
        "A certificate is in the last fifth of its lifetime, and has not been renewed or reloaded, \
         or the CA expires within 30 days.",
        "operate/troubleshooting.md#a-certificate-is-not-renewed";
    6 => CaRotationBlocked("ca-rotation-blocked", Warning, Cluster, 0):
        "A CA rotation is still waiting for nodes after an hour, or after its deadline.",
        "operate/ca-rotation.md#if-the-rotation-is-blocked";
    15 => BackupOutdated("backup-outdated", Warning, Cluster, 0):
        "The root was replaced after the last encrypted backup.",
        "operate/ca-rotation.md#rotate-the-root";

    1 => NodeDown("node-down", Warning, Orchestration, 0):
        "A worker is down.",
        "orchestrate/workers.md#when-a-worker-is-down";
    13 => WorkersUnreachable("workers-unreachable", Warning, Orchestration, 0):
        "Most workers are unreachable. This suggests a network failure, so none of them is marked \
         as down.",
        "orchestrate/workers.md#when-the-network-fails";
    16 => WorkerUnhealthy("worker-unhealthy", Warning, Orchestration, 0):
        "A worker is connected, but reports that it cannot run tasks.",
        "orchestrate/workers.md#when-a-worker-cannot-run-tasks";
    17 => DuplicateWorker("duplicate-worker", Warning, Orchestration, 0):
        "Two processes have used the same worker's certificate within the last minute.",
        "orchestrate/workers.md#two-processes-with-the-same-certificate";
    12 => CrashLoop("crash-loop", Warning, Orchestration, 0):
        "Three tasks in the same slot have failed within two minutes.",
        "operate/alerts.md#alerts-about-workers-and-tasks";
    11 => ControllerFailing("controller-failing", Warning, Orchestration, 0):
        "A controller fails repeatedly for the same object, or a call for it has timed out.",
        "operate/alerts.md#alerts-about-workers-and-tasks";
    14 => IndexConflict("index-conflict", Warning, Orchestration, 0):
        "Objects violate an index, because they predate it or were restored by a rollback.",
        "orchestrate/tasks.md#change-a-type";
    0 => NoCapacity("no-capacity", Warning, Orchestration, 0):
        "A manager cannot find a worker for a task. Your manager raises and ends this alert.",
        "operate/alerts.md#alerts-about-workers-and-tasks";
}

impl AlertKind {
    /// Whether alerts with this cause are stored as keys; see [`AlertScope::Orchestration`].
    pub fn is_stored(self) -> bool {
        self.scope() == AlertScope::Orchestration
    }
}

/// A problem that an operator should know about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Alert {
    /// The cause.
    pub kind: AlertKind,
    /// The ID of the affected member, node or object, or a word such as `cluster`.
    pub subject: String,
    /// The most recent human-readable description of the problem.
    pub text: String,
    /// When the alert was first raised since it was last resolved.
    pub first: SystemTime,
    /// When the alert was last raised.
    pub last: SystemTime,
    /// How often the alert was raised since `first`. It is always 1 unless the alert is stored.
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
