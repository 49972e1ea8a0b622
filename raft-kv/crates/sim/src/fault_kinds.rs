//! The kinds of faults.

use std::collections::BTreeMap;

use rand::RngExt;

use crate::scheduler::stream;

/// One kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// A process is killed.
    Kill,
    /// A host loses power.
    PowerCut,
    /// A host loses power during a write to its log.
    PowerCutInWrite,
    /// All hosts lose power at once.
    PowerCutAll,
    /// Several processes are killed, one after the other.
    KillSome,
    /// The leader is killed.
    KillLeader,
    /// A process is suspended.
    Pause,
    /// The leader is suspended.
    PauseLeader,
    /// A process is stopped gracefully.
    CleanStop,
    /// The leader is cut off.
    IsolateLeader,
    /// A member is cut off.
    Isolate,
    /// The members are split into two sides.
    Split,
    /// The members are split into two sides, and only one member reaches both.
    Bridge,
    /// A link is cut in one direction.
    OneWay,
    /// A member is cut off repeatedly.
    Flap,
    /// Frames are lost, delivered twice and reordered.
    BadLinks,
    /// A disk is slow.
    SlowDisk,
    /// A state machine is slow.
    SlowApply,
    /// A sync fails, and its data is lost.
    SyncError,
    /// A write fails.
    WriteError,
    /// A disk is full.
    DiskFull,
    /// A disk is nearly full.
    DiskLow,
    /// A bit of the log flips permanently.
    BitFlip,
    /// A bit of the log's marker flips permanently.
    MarkerFlip,
    /// A block of the state is damaged.
    Bitrot,
    /// A file of the state is lost.
    LostTable,
    /// The files of the log return to an older version.
    OldLog,
    /// The whole disk, including the state, returns to an older version.
    OldImage,
    /// A member is removed. Its host joins again.
    Remove,
    /// Leadership is transferred.
    Transfer,
    /// The clock of a host is set forward or back.
    ClockStep,
    /// The clock of a host jumps forward and back repeatedly.
    ClockStrobe,
    /// A host starts with a clock that runs much too fast or too slow.
    ClockRate,
    /// All processes are killed at once, without a power cut.
    KillAll,
    /// All processes are suspended at once.
    PauseAll,
    /// Each member reaches only its two neighbors, so every member sees a different majority.
    Ring,
    /// A member's links are clogged one after the other, and unclogged in a different order. No
    /// frame is lost.
    Swizzle,
    /// Frames are lost.
    Loss,
    /// Frames are delivered twice.
    Duplicates,
    /// Frames are reordered.
    Reorder,
    /// Some frames take up to two seconds and delay those behind them.
    SlowFrames,
    /// Frames are damaged in transit. The transport drops and resends them.
    CorruptFrames,
    /// Frames that arrived long ago are delivered again.
    Replay,
    /// A disk hangs for seconds.
    HungDisk,
    /// A write to the log lands at the wrong position.
    MisdirectedWrite,
    /// Syncs succeed without making data durable. Then the power fails.
    LyingSync,
    /// A file of the log is lost.
    LostSegment,
    /// A host returns with an empty disk.
    LostDisk,
    /// A member is removed repeatedly, each time soon after it has joined.
    Churn,
    /// A new leader is killed.
    CrashAtElection,
    /// A member is killed right after a snapshot replaced its state.
    CrashAfterInstall,
    /// A process is killed right after its start.
    CrashAtStart,
    /// A member is killed while another one joins.
    CrashInJoin,
    /// A member is killed while a job, such as a rollback, is running.
    CrashInRollback,
    /// A member is killed at a step of a CA rotation.
    CrashInRotation,
    /// A member is down for so long that a CA rotation completes without it.
    LongAbsence,
    /// A client disappears permanently during a CA rotation.
    LostClient,
    /// The CA is rotated.
    ReplaceRoot,
    /// The CA is rotated because its key was stolen.
    StolenRoot,
    /// A host gets a newer build.
    Upgrade,
    /// A host gets the older build again.
    Downgrade,
}

impl Fault {
    /// Returns whether the fault destroys data on a disk without the member's knowledge.
    pub(crate) fn damages_disk(self) -> bool {
        matches!(
            self,
            Self::BitFlip
                | Self::MarkerFlip
                | Self::OldLog
                | Self::Bitrot
                | Self::LostTable
                | Self::OldImage
                | Self::MisdirectedWrite
                | Self::LyingSync
                | Self::LostSegment
        )
    }
}

/// The faults that the nemesis chooses from. Other modules inject the remaining ones.
pub(crate) const ALL: [Fault; 49] = [
    Fault::Kill,
    Fault::PowerCut,
    Fault::PowerCutInWrite,
    Fault::PowerCutAll,
    Fault::KillSome,
    Fault::KillLeader,
    Fault::Pause,
    Fault::PauseLeader,
    Fault::CleanStop,
    Fault::IsolateLeader,
    Fault::Isolate,
    Fault::Split,
    Fault::Bridge,
    Fault::OneWay,
    Fault::Flap,
    Fault::BadLinks,
    Fault::SlowDisk,
    Fault::SlowApply,
    Fault::SyncError,
    Fault::WriteError,
    Fault::DiskFull,
    Fault::DiskLow,
    Fault::BitFlip,
    Fault::Bitrot,
    Fault::LostTable,
    Fault::OldLog,
    Fault::Remove,
    Fault::Transfer,
    Fault::ClockStep,
    Fault::OldImage,
    Fault::ClockStrobe,
    Fault::ClockRate,
    Fault::KillAll,
    Fault::PauseAll,
    Fault::Ring,
    Fault::Swizzle,
    Fault::Loss,
    Fault::Duplicates,
    Fault::Reorder,
    Fault::SlowFrames,
    Fault::CorruptFrames,
    Fault::Replay,
    Fault::HungDisk,
    Fault::MisdirectedWrite,
    Fault::LyingSync,
    Fault::LostSegment,
    Fault::LostDisk,
    Fault::Churn,
    Fault::MarkerFlip,
];

/// Chooses the critical moments at which this run may crash a member, each with its probability.
pub(crate) fn crash_moments(seed: u64) -> BTreeMap<Fault, f64> {
    let mut random = stream(seed, "places");
    let all = [
        (Fault::CrashAtElection, 0.3),
        (Fault::CrashAfterInstall, 0.4),
        (Fault::CrashAtStart, 0.2),
        // The probability is low because many entries are applied during a join.
        (Fault::CrashInJoin, 0.01),
    ];
    let chosen = all.into_iter().filter(|_| random.random_bool(0.3)).collect::<Vec<_>>();
    chosen.into_iter().collect()
}
