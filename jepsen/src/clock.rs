//! A separate wall clock for each member, which a fault can skew. `clock.c` makes the process read
//! its offset from a file. Monotonic time, which leases and timeouts use, stays correct, as it does
//! on a machine whose clock is set.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::background::Background;

/// How often the offset in the file is updated while the clock is wrong.
const TICK: Duration = Duration::from_millis(50);

/// Returns how many seconds the clock is ahead, given the time since the fault began.
pub type ClockOffset = fn(Duration) -> f64;

/// A member's wall clock. It is correct until [`Clock::skew`] is called.
#[derive(Debug)]
pub struct Clock {
    file: PathBuf,
    library: PathBuf,
    /// Updates the file while the clock is wrong.
    writer: Option<Background>,
}

impl Clock {
    /// Creates a clock whose offset is stored in `file`.
    ///
    /// # Errors
    /// The library can't be compiled, or the file can't be written.
    pub fn new(file: &Path) -> Result<Self, String> {
        let library = file.with_extension("so");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(&library);
        test_kit::run(&compiler, include_bytes!("clock.c"))?.success()?;
        set(file, 0.0).map_err(|error| format!("{}: {error}", file.display()))?;
        Ok(Self { file: file.to_owned(), library, writer: None })
    }

    /// Environment variables that the process needs when it starts.
    pub fn environment(&self) -> [(&'static str, PathBuf); 2] {
        [("LD_PRELOAD", self.library.clone()), ("CLOCK_OFFSET_FILE", self.file.clone())]
    }

    /// Skews the clock by this offset from now on.
    pub fn skew(&mut self, offset: ClockOffset) {
        self.writer = None;
        let (file, began) = (self.file.clone(), Instant::now());
        self.writer = Some(Background::repeat(move || {
            // Writing fails only at the end of a run, when the directory has been removed.
            let _ = set(&file, offset(began.elapsed()));
            std::thread::sleep(TICK);
        }));
    }

    /// Makes the clock correct again.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn reset(&mut self) -> Result<(), String> {
        self.writer = None;
        set(&self.file, 0.0).map_err(|error| format!("{}: {error}", self.file.display()))
    }
}

/// Replaces the file atomically, because the process may read it at any moment.
fn set(file: &Path, ahead: f64) -> std::io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, format!("{:.0}", ahead * 1e9))?;
    fs::rename(new, file)
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    /// Seconds that the clock of a process started with `clock` is ahead of this process.
    fn ahead(clock: &Clock) -> f64 {
        let output = Command::new("date").arg("+%s.%N").envs(clock.environment()).output().unwrap();
        let there: f64 = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
        there - SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
    }

    #[test]
    fn a_clock_can_be_skewed_and_reset() {
        let dir = tempfile::tempdir().unwrap();
        let mut clock = Clock::new(&dir.path().join("clock")).unwrap();
        assert!(ahead(&clock).abs() < 60.0);
        clock.skew(|_| 86_400.0);
        std::thread::sleep(4 * TICK);
        assert!((ahead(&clock) - 86_400.0).abs() < 60.0);
        clock.skew(|_| -3000.0);
        std::thread::sleep(4 * TICK);
        assert!((ahead(&clock) + 3000.0).abs() < 60.0);
        clock.reset().unwrap();
        assert!(ahead(&clock).abs() < 60.0);
    }
}
