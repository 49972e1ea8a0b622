//! Crash points: named places where the process kills itself if an environment variable says so.
//!
//! Tests use them to check that the next start recovers from a `kill -9` at that place. They are
//! compiled only with the feature `test-hooks`; otherwise, `crash_point!(…)` does nothing. An
//! optimized build ignores the variable even if it has that feature.

#[cfg(any(test, feature = "test-hooks"))]
use std::sync::OnceLock;
#[cfg(any(test, feature = "test-hooks"))]
use std::sync::atomic::{AtomicU32, Ordering};

/// The environment variable. It contains the name of a point in [`Point::ALL`], optionally followed
/// by a colon and the number of passes to skip, as in `archive-full-named:2`.
pub const VARIABLE: &str = "RAFT_KV_CRASH_AT";

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident = $name:literal,)*) => {
        /// A crash point.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Point {
            $($(#[$doc])* $point,)*
        }

        impl Point {
            /// All crash points with their names.
            pub const ALL: &'static [(&'static str, Point)] = &[$(($name, Point::$point),)*];
        }
    };
}

points! {
    /// A full backup of an archive is complete but not renamed to its final name.
    ArchiveFullWritten = "archive-full-written",
    /// A full backup of an archive has its final name, and no later file exists.
    ArchiveFullNamed = "archive-full-named",
    /// An archive's change file has been started.
    ArchiveChangesBegun = "archive-changes-begun",
    /// An archive's change file is complete but not renamed to its final name.
    ArchiveChangesWritten = "archive-changes-written",
    /// An archive's change file has its final name.
    ArchiveChangesNamed = "archive-changes-named",
    /// The first of the expired archive files has been removed.
    ArchivePruning = "archive-pruning",
}

/// The crash point from the environment, and the number of passes to skip.
#[cfg(any(test, feature = "test-hooks"))]
fn asked() -> Option<&'static (Point, AtomicU32)> {
    static ASKED: OnceLock<Option<(Point, AtomicU32)>> = OnceLock::new();
    let read = || {
        let wanted_point = crate::mutation::test_variable(VARIABLE)?;
        let (name, passes) = wanted_point.split_once(':').unwrap_or((&wanted_point, "0"));

        let entry = Point::ALL.iter().find(|(known, _)| *known == name);
        let (_, point) =
            entry.unwrap_or_else(|| panic!("{VARIABLE} names no crash point: {name:?}"));

        let passes =
            passes.parse().unwrap_or_else(|_| panic!("{VARIABLE} counts no passes: {passes:?}"));
        Some((*point, AtomicU32::new(passes)))
    };
    ASKED.get_or_init(read).as_ref()
}

/// Kills the process if the environment selects this point and this pass.
#[cfg(any(test, feature = "test-hooks"))]
pub fn reach(point: Point) {
    let Some((_, passes)) = asked().filter(|(asked, _)| *asked == point) else { return };
    if passes.try_update(Ordering::AcqRel, Ordering::Acquire, |left| left.checked_sub(1)).is_err() {
        die();
    }
}

/// Ends the process as `kill -9` does, without flushing anything.
#[cfg(any(test, feature = "test-hooks"))]
fn die() -> ! {
    use rustix::process::{Signal, getpid, kill_process};
    let _ = kill_process(getpid(), Signal::KILL);
    std::process::abort()
}

/// Does nothing without the feature `test-hooks`.
#[cfg(not(any(test, feature = "test-hooks")))]
#[inline(always)]
pub const fn reach(_: Point) {}

/// Kills the process here if its environment selects this crash point.
#[macro_export]
macro_rules! crash_point {
    ($point:ident) => {
        $crate::crash::reach($crate::crash::Point::$point)
    };
}
