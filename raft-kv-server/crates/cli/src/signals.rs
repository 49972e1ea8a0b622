//! The signals that end a command, and SIGHUP, which does not end a service.

use std::io::{self, IsTerminal};

use raft_kv::serving::log_panic;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Failure, Kind};

/// SIGINT and SIGTERM. They are watched from before the start, so that none is missed.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Starts watching for signals.
    pub fn new() -> Result<Self, Failure> {
        let interrupt = SignalKind::interrupt();
        let terminate = SignalKind::terminate();
        Ok(Self { interrupt: watch_for(interrupt)?, terminate: watch_for(terminate)? })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// The result of `work`, or `None` if a signal arrives first.
    pub async fn until_signal<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.next() => None,
        }
    }
}

fn watch_for(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| {
        Failure::new(Kind::Stopped, format!("failed to watch for signals: {error}"))
    })
}

/// Lets a service run on when it receives SIGHUP, with which many others read their settings again.
/// In a terminal, the signal says that the terminal was closed, and still ends the process.
pub fn ignore_hangups() -> Result<(), Failure> {
    if io::stderr().is_terminal() {
        return Ok(());
    }
    let mut hangups = watch_for(SignalKind::hangup())?;
    #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
    tokio::spawn(log_panic("hangups", async move {
        while hangups.recv().await.is_some() {
            tracing::info!(
                "ignored SIGHUP: settings are only read at the start; certificates renew themselves"
            );
        }
    }));
    Ok(())
}
