//! Logging to standard error that never blocks or delays the member.
//!
//! raft-kv logs through the `tracing` crate, even while it is applying an entry. A subscriber that
//! writes directly, such as `tracing_subscriber::fmt::init()`, blocks the member when a pipe is
//! full, and can panic when a disk is full. Begin `main` with this instead:
//!
//! ```no_run
//! let _log = raft_kv::logging::init();
//! ```
//!
//! Lines are then queued in memory, and written by a separate thread. A line is lost if it cannot
//! be written, or if the queue exceeds 4 MiB. The gap is marked in the log, and the member raises
//! an alert. Audit lines for changes have a separate limit of 16 MiB, and are kept until they can
//! be written.

mod format;
mod queue;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};

use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

pub use self::format::{Format, journal_priority};
use self::queue::{Class, LineQueue};

static STDERR: OnceLock<Arc<LineQueue>> = OnceLock::new();
static STDOUT: OnceLock<Arc<LineQueue>> = OnceLock::new();
static FORMAT: OnceLock<Format> = OnceLock::new();

/// Calls [`flush`] when it is dropped. Logging continues to work afterwards.
#[derive(Debug)]
#[must_use = "keep it until the end of `main`, or the last lines are lost"]
pub struct FlushGuard(());

impl Drop for FlushGuard {
    fn drop(&mut self) {
        flush();
    }
}

/// Logs events and panics as text. The environment variable `RUST_LOG` selects the events, and
/// defaults to `info`.
///
/// # Panics
/// Panics if the process already has a `tracing` subscriber.
pub fn init() -> FlushGuard {
    init_with(Format::Text, &std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()))
}

/// Like [`init`], but with an explicit format and filter. `filter` uses the syntax of
/// [`EnvFilter`], for example `warn,audit=info`. An invalid filter is reported, and replaced with
/// `info`.
///
/// # Panics
/// Panics if the process already has a `tracing` subscriber.
pub fn init_with(format: Format, filter: &str) -> FlushGuard {
    let (selected, error) = match EnvFilter::try_new(filter) {
        Ok(selected) => (selected, None),
        Err(error) => (EnvFilter::new("info"), Some(error)),
    };

    tracing_subscriber::registry().with(layer(format)).with(selected).init();
    std::panic::set_hook(Box::new(log_panic));

    if let Some(error) = error {
        tracing::warn!(filter, %error, "the log filter is invalid; using `info`");
    }
    FlushGuard(())
}

/// Returns the log as a layer, for a program that builds its own subscriber. Call [`flush`] before
/// the program exits.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(format: Format) -> impl Layer<S> {
    FORMAT.get_or_init(|| format);
    format.layer(QueueWriter { queue: stderr(), class: Class::Ordinary })
}

/// Writes `text` to standard output. Unlike `print!`, it never waits and never panics. The text is
/// lost if it can't be written.
pub fn print(text: impl Into<Vec<u8>>) {
    let queue = STDOUT.get_or_init(|| start(io::stdout(), |_| String::new()));
    queue.push(Class::Ordinary, text.into());
}

/// Like [`print()`], for standard error, in order with the lines of the log.
pub fn eprint(text: impl Into<Vec<u8>>) {
    stderr().push(Class::Ordinary, text.into());
}

/// Waits until all earlier lines are written, for at most 2 seconds for each of the two streams.
pub fn flush() {
    for queue in [&STDERR, &STDOUT].into_iter().filter_map(OnceLock::get) {
        queue.flush();
    }
}

/// The number of log lines that this process has lost.
pub fn lost_lines() -> u64 {
    STDERR.get().map_or(0, |queue| queue.lost())
}

/// Returns the problem with the log, if there is one.
pub(crate) fn problem() -> Option<String> {
    STDERR.get()?.problem()
}

fn format() -> Format {
    FORMAT.get().copied().unwrap_or(Format::Text)
}

fn stderr() -> &'static LineQueue {
    STDERR.get_or_init(|| {
        start(io::stderr(), |lost| {
            let message =
                format!("{lost} log lines were lost here: standard error failed or was too slow");
            format().line(Level::WARN, &message)
        })
    })
}

fn start(stream: impl AsFd + Send + 'static, gap_line: fn(u64) -> String) -> Arc<LineQueue> {
    // By default, the process is killed when a file reaches `ulimit -f`. With a handler installed,
    // the write fails instead.
    let handler = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, Arc::default());
    handler.expect("this signal can be caught");

    // Bypass `Write`, because a blocked write would hold the stream's lock and stall other threads.
    LineQueue::start(move |bytes| Ok(rustix::io::write(&stream, bytes)?), gap_line)
}

/// Logs a panic through the queue. The default hook can block, and a member with a bug would then
/// never exit.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let mut text =
        format!("thread '{}' {panic}", std::thread::current().name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text = format!("{text}\n{backtrace}");
    }

    eprint(text.lines().map(|line| format().line(Level::ERROR, line)).collect::<String>());
    flush();
}

/// Whether an event is the audit line for a change. All other audit lines are rate-limited, and can
/// be recognized by their `omitted` field.
fn is_change(event: &Metadata<'_>) -> bool {
    event.target() == "audit" && event.fields().field("omitted").is_none()
}

/// Adds each write to the queue as one line.
#[derive(Clone, Copy)]
struct QueueWriter {
    queue: &'static LineQueue,
    class: Class,
}

impl MakeWriter<'_> for QueueWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self { class: if is_change(event) { Class::Change } else { Class::Ordinary }, ..*self }
    }
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.push(self.class, line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
