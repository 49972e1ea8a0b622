//! Waits with a time limit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// The time limit of a single step. It is long because a busy machine is slow.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The pause between two looks is three times as long as a look takes, which often starts a
/// process, but not outside these bounds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(200));

static INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// From now on Ctrl-C, SIGTERM and SIGHUP only end all waits, so that destructors still run.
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

/// Calls `look` until it returns a value.
///
/// # Errors
/// Those of `look`, an interrupt, or no value within `limit`.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<Option<T>, String>,
) -> Result<T, String> {
    let found = poll(limit, || look().transpose().or_else(interrupt));
    found.unwrap_or_else(|| Err(format!("{what}: not within {limit:?}")))
}

/// The error that ends a wait after an interrupt.
pub(crate) fn interrupt<T>() -> Option<Result<T, String>> {
    interrupted().then(|| Err("interrupted".to_owned()))
}

/// Calls `look` until it returns a value, also after an interrupt.
pub(crate) fn poll<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        let looked = Instant::now();
        let found = look();
        if found.is_some() || began.elapsed() > limit {
            return found;
        }
        thread::sleep((3 * looked.elapsed()).clamp(PAUSE.0, PAUSE.1));
    }
}
