//! Handles the signals that terminate a command, and SIGHUP, which a service ignores.

use std::io::{self, IsTerminal};

use raft_kv::serving::log_panic;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Failure, Kind};

/// Receives SIGINT and SIGTERM. The handlers are installed before the work starts, so that no
/// signal is missed.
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

    /// Runs `work` and returns its result, or `None` if a signal arrives first.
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

/// Keeps a service running when it receives SIGHUP, which many other programs treat as a request to
/// reload. In a terminal, the signal means that the terminal was closed, so it still terminates the
/// process.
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
