//! The error type, the default name and the signal handling that managers and workers share.

use std::io;
use std::path::Path;

use tokio::signal::unix::{SignalKind, signal};

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Waits for SIGTERM or SIGINT.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

pub fn name_of(data_dir: &Path) -> String {
    data_dir.file_name().map_or_else(|| "node".into(), |name| name.to_string_lossy().into_owned())
}
