//! Shows the progress of slow commands as a line on standard error, which is removed at the end.
//! Nothing is shown unless standard error is a terminal.

use std::fs;
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::terminal_text::escape_hidden;

/// A command that finishes within this time shows no progress.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// How often a command's progress is measured.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

pub struct Progress {
    json: bool,
    /// The line on the terminal. Dropping it removes the line.
    bar: Option<ProgressBar>,
}

impl Progress {
    /// If the caller asked for JSON, nothing is shown.
    pub fn new(json: bool) -> Self {
        Self { json, bar: None }
    }

    /// Shows that `done` of `total` items are finished in this stage.
    pub fn count(&mut self, stage: &str, done: u64, total: Option<u64>) {
        let template = match total {
            Some(1..) => "{msg:8} [{bar:30}] {pos} of {len}, {percent} %",
            _ => "{msg:8} {pos}",
        };
        self.draw(template, stage, done, total);
    }

    /// Shows the elapsed time of a stage whose progress is unknown.
    pub fn wait(&mut self, stage: &str) {
        self.draw("{msg:8} {elapsed}", stage, 0, None);
    }

    /// Runs `work`, and shows its progress if standard error is a terminal.
    pub async fn during<T>(
        mut self,
        stage: &str,
        measure: Measure,
        work: impl Future<Output = T>,
    ) -> T {
        if self.json || !std::io::stderr().is_terminal() {
            return work.await;
        }

        let before = measure.bytes();
        let show = async {
            tokio::time::sleep(QUIET_TIME).await;
            self.bar = Some(ProgressBar::no_length().with_elapsed(QUIET_TIME));
            loop {
                let done = measure.bytes().saturating_sub(before);
                let template = match (done, measure.total()) {
                    (0, _) => "{msg:8} {elapsed}",
                    (_, Some(1..)) => {
                        "{msg:8} [{bar:30}] {bytes} of {total_bytes}, {percent} %, {elapsed}"
                    }
                    _ => "{msg:8} {bytes}, {elapsed}",
                };
                self.draw(template, stage, done, measure.total());
                tokio::time::sleep(MEASURE_INTERVAL).await;
            }
        };

        tokio::select! {
            result = work => result,
            never = show => never,
        }
    }

    /// Updates the line. indicatif limits the rate of redraws, and draws nothing unless standard
    /// error is a terminal.
    fn draw(&mut self, template: &str, message: &str, done: u64, total: Option<u64>) {
        if self.json {
            return;
        }

        let bar = self.bar.get_or_insert_with(ProgressBar::no_length);
        bar.set_style(
            ProgressStyle::with_template(template).expect("it is a constant").progress_chars("#."),
        );
        bar.update(|state| {
            state.set_len(total.unwrap_or(u64::MAX));
            state.set_pos(done.min(total.filter(|total| *total > 0).unwrap_or(done)));
        });
        bar.set_message(message.to_owned());
    }
}

/// Several progress bars, one below the other. Dropping this value removes them.
pub struct ProgressGroup {
    all: MultiProgress,
    bars: Vec<ProgressBar>,
}

impl ProgressGroup {
    /// Returns `None` if the caller asked for JSON, or if standard error is not a terminal.
    pub fn on_terminal(json: bool) -> Option<Self> {
        let is_shown = !json && std::io::stderr().is_terminal();
        is_shown.then(|| Self { all: MultiProgress::new(), bars: Vec::new() })
    }

    /// Shows in the bar at `position` that `done` of `total` items are finished, followed by `note`.
    pub fn show(
        &mut self,
        position: usize,
        label: &str,
        (done, total): (usize, usize),
        note: &str,
    ) {
        while self.bars.len() <= position {
            let style =
                ProgressStyle::with_template("{prefix:11} [{bar:30}] {pos} of {len}  {wide_msg}");
            let style = style.expect("it is a constant").progress_chars("#.");
            self.bars.push(self.all.add(ProgressBar::no_length().with_style(style)));
        }

        let bar = &self.bars[position];
        bar.update(|state| {
            state.set_len(total as u64);
            state.set_pos(done as u64);
        });
        bar.set_prefix(label.to_owned());
        bar.set_message(escape_hidden(note));
    }

    /// Removes the bars from the terminal.
    pub fn clear(&mut self) {
        self.bars.clear();
    }
}

/// How to measure the progress of a command. Because the process does nothing else, its I/O
/// counters are a good estimate.
#[derive(Clone, Copy)]
pub enum Measure {
    /// Only the time is known.
    Time,
    /// The command reads about this many bytes.
    Read(u64),
    /// The command writes an unknown number of bytes.
    Written,
}

impl Measure {
    /// Returns the measure for a command that reads a file, or all files in a directory.
    pub fn reading(path: &Path) -> Self {
        Self::Read(bytes_in(path))
    }

    fn total(self) -> Option<u64> {
        match self {
            Self::Read(total) => Some(total),
            Self::Time | Self::Written => None,
        }
    }

    /// Returns the number of bytes that the process has read or written since it started. Only
    /// Linux reports this. Elsewhere the result is 0, and only the elapsed time is shown.
    fn bytes(self) -> u64 {
        let name = match self {
            Self::Time => return 0,
            Self::Read(_) => "rchar: ",
            Self::Written => "wchar: ",
        };
        let counters = fs::read_to_string("/proc/self/io").unwrap_or_default();
        counters.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0)
    }
}

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_of_this_process_are_counted() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::create_dir(temp_dir.path().join("below")).unwrap();
        for name in ["one", "below/two"] {
            fs::write(temp_dir.path().join(name), [0; 5000]).unwrap();
        }
        let measure = Measure::reading(temp_dir.path());
        assert_eq!(measure.total(), Some(10_000));
        let before = measure.bytes();
        fs::read(temp_dir.path().join("one")).unwrap();
        assert!(measure.bytes() >= before + 5000);
    }
}
