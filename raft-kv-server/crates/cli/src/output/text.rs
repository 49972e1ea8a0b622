//! Text for people: tables, colors on a terminal, and readable sizes and times. Values can come
//! from other nodes, so their control characters are escaped.

use std::ops::{Add, AddAssign};
use std::time::{Duration, SystemTime};

use bytesize::ByteSize;
use clap::builder::styling::{AnsiColor, Style};
use raft_kv::certificates::RootDigest;
use raft_kv::unix_time::to_seconds;
use time::OffsetDateTime;

use crate::bytes_arg::escape;
use crate::terminal_text::escape_hidden;

/// The maximum number of characters in a line of prose.
const WIDTH: usize = 100;
/// The words that give a status its tone. The first matching tone is used.
const STATUS_TONES: [(Tone, &str); 3] = [
    (
        Tone::Bad,
        "not responding, unhealthy, down, excluded, expired, failed, rejected, orphaned, lost, \
         active",
    ),
    (Tone::Unsettled, "learner, pending, may rejoin, unknown, unreachable"),
    (Tone::Good, "leader, voter, replica, healthy, valid, ready, running, complete"),
];

/// The meaning of a status, which determines its color.
#[derive(Clone, Copy)]
pub enum Tone {
    Bad,
    Unsettled,
    Good,
}

/// Text whose only control sequences are for colors and bold type. [`Text::render`] removes them if
/// necessary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Text(String);

impl Text {
    /// Returns the text, with its colors removed unless `has_colors` is set.
    pub fn render(self, has_colors: bool) -> String {
        if has_colors || !self.0.contains('\u{1b}') {
            self.0
        } else {
            anstream::adapter::strip_str(&self.0).to_string()
        }
    }
}

impl From<String> for Text {
    fn from(text: String) -> Self {
        Self(escape_hidden(&text))
    }
}

impl<T: Into<Text>> AddAssign<T> for Text {
    fn add_assign(&mut self, other: T) {
        self.0.push_str(&other.into().0);
    }
}

impl<T: Into<Text>> Add<T> for Text {
    type Output = Self;

    fn add(mut self, other: T) -> Self {
        self += other;
        self
    }
}

/// Formats a table. The cells of a column named `STATUS` are colored.
pub fn table<const COLUMNS: usize>(
    header: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
) -> Text {
    let status = header.iter().position(|name| *name == "STATUS");
    let rows = std::iter::once(header.map(str::to_owned)).chain(rows);
    align(rows, |row, column, cell| match row {
        0 => Style::new().bold(),
        _ if Some(column) == status => status_style(cell),
        _ => Style::new(),
    })
}

/// Formats names and values, one pair per line.
pub fn fields<'a>(rows: impl IntoIterator<Item = (&'a str, String)>) -> Text {
    align(rows.into_iter().map(|(name, value)| [name.to_owned(), value]), |_, _, _| Style::new())
}

/// Aligns rows in columns that are separated by at least two spaces. Cells are escaped, so that a
/// value cannot forge another row. `style` receives the row, the column and the text of a cell.
fn align<const COLUMNS: usize>(
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
    style: impl Fn(usize, usize, &str) -> Style,
) -> Text {
    let escaped = |row: [String; COLUMNS]| row.map(|cell| escape(cell.as_bytes()));
    let rows: Vec<[String; COLUMNS]> = rows.into_iter().map(escaped).collect();

    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; COLUMNS] = std::array::from_fn(width);

    let mut text = String::new();
    for (number, row) in rows.iter().enumerate() {
        // The current position in the line. Padding is written before a cell, so empty cells at the
        // end leave no trailing spaces.
        let mut end = 0;
        for (column, cell) in row.iter().enumerate().filter(|(_, cell)| !cell.is_empty()) {
            let start: usize = widths[..column].iter().map(|width| width + 2).sum();
            let space = start - end;
            let style = style(number, column, cell);
            text.push_str(&format!("{:space$}{style}{cell}{style:#}", ""));
            end = start + cell.chars().count();
        }
        text.push('\n');
    }
    Text(text)
}

pub fn tone(status: &str) -> Option<Tone> {
    let has =
        |words: &str| status.split(", ").any(|part| words.split(", ").any(|word| word == part));
    STATUS_TONES.iter().find(|(_, words)| has(words)).map(|(tone, _)| *tone)
}

fn status_style(status: &str) -> Style {
    match tone(status) {
        Some(Tone::Bad) => AnsiColor::Red.on_default(),
        Some(Tone::Unsettled) => AnsiColor::Yellow.on_default(),
        Some(Tone::Good) => AnsiColor::Green.on_default(),
        None => Style::new(),
    }
}

/// Breaks text into lines that each begin with `start`.
pub fn wrap(text: &str, start: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= WIDTH) {
            Some(line) => line.push_str(&format!(" {word}")),
            None => lines.push(format!("{start}{word}")),
        }
    }
    lines.join("\n")
}

/// Returns `text`, or `instead` if `text` is empty.
pub fn text_or(text: &str, instead: &str) -> String {
    if text.is_empty() { instead } else { text }.to_owned()
}

/// Labels as `NAME=VALUE,…`.
pub fn labels_text(labels: impl IntoIterator<Item = (String, String)>) -> String {
    labels.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

/// A prefix of a digest, long enough to distinguish roots.
pub fn short_digest(digest: &RootDigest) -> String {
    digest.to_string()[..12].to_owned()
}

/// Formats a size in the largest unit that fits, rounded to one decimal place.
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string().replace(".0 ", " ")
}

/// A UTC time with seconds.
pub fn timestamp(at: impl Into<Option<SystemTime>>) -> String {
    let known = at.into().and_then(|at| OffsetDateTime::from_unix_timestamp(to_seconds(at)).ok());
    known.map_or("never".to_owned(), |at| {
        let date = at.date();
        let time = at.time();
        format!("{date}T{:02}:{:02}:{:02}Z", time.hour(), time.minute(), time.second())
    })
}

/// A UTC date.
pub fn date(at: SystemTime) -> String {
    let text = timestamp(at);
    text.split_once('T').map_or(text.clone(), |(date, _)| date.to_owned())
}

/// Formats the time until or since `at`, such as "in 2 days" or "3 hours ago".
pub fn relative_time(at: impl Into<Option<SystemTime>>, now: SystemTime) -> String {
    match at.into().map(|at| at.duration_since(now)) {
        None => "never".to_owned(),
        Some(Ok(left)) => format!("in {}", rounded(left)),
        Some(Err(past)) => format!("{} ago", rounded(past.duration())),
    }
}

/// Formats a UTC time, followed by the time until or since then.
pub fn both_times(at: impl Into<Option<SystemTime>>, now: SystemTime) -> String {
    at.into()
        .map_or("never".to_owned(), |at| format!("{} ({})", timestamp(at), relative_time(at, now)))
}

/// A duration in the largest unit that fits, rounded down.
pub fn rounded(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [("day", 24 * 3600), ("hour", 3600), ("minute", 60)];
    let (unit, size) =
        units.into_iter().find(|(_, size)| seconds >= *size).unwrap_or(("second", 1));
    count(seconds / size, unit)
}

/// A number with its noun, such as "1 key" or "2 keys".
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Explains what a restore or a recovery means for the cluster's fences, or returns `None` if there
/// are none.
pub fn closed_fences(fences: u64) -> Option<String> {
    let what = "managers can write again after they have acquired their fence with a higher term";
    (fences > 0).then(|| format!("this closes {}: {what}", count(fences, "fence")))
}

/// Formats a duration exactly, to the second, in the form that options accept, such as `1h30m`.
pub fn exact(time: Duration) -> String {
    let mut left = time.as_secs();
    let mut text = String::new();
    for (unit, size) in [("d", 24 * 3600), ("h", 3600), ("m", 60), ("s", 1)] {
        if left >= size || (size == 1 && text.is_empty()) {
            text.push_str(&format!("{}{unit}", left / size));
            left %= size;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use raft_kv::unix_time::from_seconds;

    use super::*;

    #[test]
    fn values_in_tables_cannot_add_rows_or_control_the_terminal() {
        let rows = [["a\n\u{1b}[2Jb", "down"].map(str::to_owned), ["", "x"].map(str::to_owned)];
        let text = table(["NAME", "STATE"], rows);
        assert_eq!(
            text.clone().render(false),
            "NAME         STATE\na\\n\\x1b[2Jb  down\n             x\n"
        );
        assert!(!text.render(true).contains("\u{1b}[2J"));
        assert_eq!(Text::from("a\n\u{1b}[2J".to_owned()).render(true), "a\n\\x1b[2J");
    }

    #[test]
    fn only_terminals_get_colors() {
        let rows = ["voter", "learner, 25 % of a snapshot", "voter, not responding", "other"];
        let text = table(["STATUS"], rows.map(|status| [status.to_owned()])) + "end".to_owned();
        let red = "\u{1b}[31mvoter, not responding\u{1b}[0m\n";
        let (green, yellow) =
            ("\u{1b}[32mvoter\u{1b}[0m\n", "\u{1b}[33mlearner, 25 % of a snapshot\u{1b}[0m\n");
        assert_eq!(
            text.clone().render(true),
            format!("\u{1b}[1mSTATUS\u{1b}[0m\n{green}{yellow}{red}other\nend")
        );
        assert_eq!(text.render(false), format!("STATUS\n{}\nend", rows.join("\n")));
    }

    #[test]
    fn fields_are_aligned() {
        let text = fields([("id", "7".to_owned()), ("last error", "none".to_owned())]);
        assert_eq!(text.render(false), "id          7\nlast error  none\n");
    }

    #[test]
    fn times_and_sizes_use_the_largest_unit() {
        for (at, expect) in [
            (Some(1059), "in 59 seconds"),
            (Some(1060), "in 1 minute"),
            (Some(1000 + 7200), "in 2 hours"),
            (Some(1000 + 90 * 24 * 3600), "in 90 days"),
            (Some(999), "1 second ago"),
            (None, "never"),
        ] {
            assert_eq!(relative_time(at.map(from_seconds), from_seconds(1000)), expect);
        }
        for (bytes, expect) in
            [(1023, "1023 B"), (1024, "1 KiB"), (1_887_437, "1.8 MiB"), (1 << 40, "1 TiB")]
        {
            assert_eq!(size(bytes), expect);
        }
    }

    #[test]
    fn exact_durations_lose_nothing() {
        for (seconds, expect) in [(0, "0s"), (90, "1m30s"), (3600, "1h"), (24 * 3600 + 1, "1d1s")] {
            assert_eq!(exact(Duration::from_secs(seconds)), expect);
        }
    }
}
