//! Shows that a long step is still running, even if the program that it waits for prints nothing.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(20);

/// Runs `work`, and prints `activity` and the elapsed time once per [`INTERVAL`].
pub fn showing<T>(activity: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let seconds = began.elapsed().as_secs();
                eprintln!("still {activity}, {} min {} s so far", seconds / 60, seconds % 60);
            }
        });
        work()
    })
}
