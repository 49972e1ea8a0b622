//! Waits with a time limit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// The time limit of a single step. It is long because a busy machine is slow.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The bounds of the pause between two polls. Within them, the pause is three times as long as the
/// last poll took, because a poll often starts a process.
const POLL_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(200));

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Makes Ctrl-C, SIGTERM and SIGHUP cancel all waits instead of killing this process, so that
/// destructors still run.
///
/// # Errors
/// The signals can't be caught.
pub fn catch_interrupts() -> Result<(), String> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        let caught = signal_hook::flag::register(signal, INTERRUPTED.clone());
        caught.map_err(|error| format!("signals: {error}"))?;
    }
    Ok(())
}

/// Whether one of these signals has arrived.
pub fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Calls `check` until it returns a value.
///
/// # Errors
/// Fails if `check` fails, after an interrupt, or if there is no value within `limit`.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut check: impl FnMut() -> Result<Option<T>, String>,
) -> Result<T, String> {
    let result = poll(limit, || check().transpose().or_else(interrupt));
    result.unwrap_or_else(|| Err(format!("{what}: not within {limit:?}")))
}

/// The error that ends a wait after an interrupt.
pub(crate) fn interrupt<T>() -> Option<Result<T, String>> {
    interrupted().then(|| Err("interrupted".to_owned()))
}

/// Calls `check` until it returns a value or `limit` has passed. Interrupts are ignored.
pub(crate) fn poll<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        let check_began = Instant::now();
        let value = check();
        if value.is_some() || began.elapsed() > limit {
            return value;
        }
        thread::sleep(
            (3 * check_began.elapsed()).clamp(POLL_INTERVAL_BOUNDS.0, POLL_INTERVAL_BOUNDS.1),
        );
    }
}
