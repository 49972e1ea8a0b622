//! The log formats. Each event produces exactly one line, even if it contains text from other
//! nodes.

use std::fmt;
use std::sync::LazyLock;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::fmt::format::{self, DefaultFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, MakeWriter};
use tracing_subscriber::registry::LookupSpan;

/// The format of the log's lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Plain text, for people and for systemd's journal.
    Text,
    /// One JSON object per line, with the fields `timestamp`, `level`, `fields` and `target`.
    Json,
}

impl Format {
    pub(super) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(
        self,
        writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    ) -> Box<dyn Layer<S> + Send + Sync> {
        let layer = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(false);
        match self {
            Self::Text => layer.map_event_format(TextLine).boxed(),
            Self::Json => layer.json().boxed(),
        }
    }

    /// Formats a message about the log itself. It bypasses `tracing`, so that no filter can hide
    /// it.
    pub(super) fn line(self, level: Level, message: &str) -> String {
        const TARGET: &str = "raft_kv::logging";

        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time)).expect("a string takes all text");

        match self {
            Self::Text => text_line(level, &format!("{time} {level:>5} {TARGET}: {message}")),
            Self::Json => {
                let line = serde_json::json!({
                    "timestamp": time,
                    "level": level.as_str(),
                    "fields": { "message": message },
                    "target": TARGET,
                });
                format!("{line}\n")
            }
        }
    }
}

struct TextLine(format::Format);

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, DefaultFields> for TextLine {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut text = String::new();
        self.0.format_event(context, Writer::new(&mut text), event)?;
        writer.write_str(&text_line(*event.metadata().level(), text.trim_end_matches('\n')))
    }
}

/// Returns `text` as a single line, escaping the characters that a terminal would not display.
fn text_line(level: Level, text: &str) -> String {
    let mut line = journal_priority(level).to_owned();
    for character in text.chars() {
        match character {
            ' '..='~' => line.push(character),
            _ => line.extend(character.escape_debug()),
        }
    }
    line + "\n"
}

/// Returns the prefix, such as `<3>`, from which systemd's journal reads a line's priority (see
/// `sd-daemon(3)`). The prefix is empty if standard error is not connected to the journal.
pub fn journal_priority(level: Level) -> &'static str {
    static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
        std::env::var("JOURNAL_STREAM").is_ok_and(|journal| {
            rustix::fs::fstat(std::io::stderr())
                .is_ok_and(|stderr| journal == format!("{}:{}", stderr.st_dev, stderr.st_ino))
        })
    });

    match level {
        _ if !*IS_JOURNAL => "",
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn foreign_text_stays_on_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::registry().with(Format::Text.layer(file.reopen().unwrap()));
        tracing::subscriber::with_default(log, || {
            let reason = "nö\u{202e}\r\n2026-12-28T10:00:00Z  INFO audit: forged";
            tracing::warn!(%reason, "failed: {reason}");
        });
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert!(written.lines().count() == 1 && written.contains(r"nö\u{202e}\r\n"), "{written}");
    }
}
