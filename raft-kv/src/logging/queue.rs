//! A queue of log lines, which a dedicated thread writes. Adding a line never waits for the
//! destination.
//!
//! The queue in `tracing-appender` is not sufficient: it has only one class of lines, it limits
//! their number rather than their size, and it does not count lines that could not be written.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::internal_limits::{AUDIT_QUEUE_BYTES, LOG_FLUSH_TIMEOUT, LOG_QUEUE_BYTES};

/// The pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The pause while a non-blocking destination is full.
const FULL_PAUSE: Duration = Duration::from_millis(5);
/// How long a gap is reported as a problem.
const GAP_MEMORY: Duration = Duration::from_secs(60);

/// The class of a line. Each class has its own size limit in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    /// A line that is discarded if a write fails.
    Ordinary,
    /// The audit line for a change, which is kept until it has been written.
    Change,
}

enum Item {
    Line(Class, Vec<u8>),
    /// The number of lines that were lost at this position.
    Gap(u64),
}

#[derive(Default)]
pub(super) struct LineQueue {
    state: Mutex<State>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct State {
    items: VecDeque<Item>,
    /// The total size of the queued lines in each class, in bytes.
    bytes: [usize; 2],
    lost: u64,
    last_loss: Option<Instant>,
    /// When the thread began to write its current item.
    writing_since: Option<Instant>,
    /// The error from the last write, if it failed.
    error: Option<io::Error>,
}

impl LineQueue {
    /// Starts a thread that passes the lines to `write`. It runs until the process exits.
    pub(super) fn start(
        write: impl FnMut(&[u8]) -> io::Result<usize> + Send + 'static,
        gap_line: fn(u64) -> String,
    ) -> Arc<Self> {
        let queue = Arc::new(Self::default());
        let shared = queue.clone();
        let mut destination = Destination { write, is_torn: false };
        let run = move || {
            loop {
                shared.write_next(&mut destination, gap_line);
            }
        };

        let thread = std::thread::Builder::new().name("raft-kv output".into());
        #[expect(
            clippy::disallowed_methods,
            reason = "a background task reports a thread that has stopped writing"
        )]
        thread.spawn(run).expect("the system can start a thread");
        queue
    }

    pub(super) fn push(&self, class: Class, line: Vec<u8>) {
        self.state.lock().push(Item::Line(class, line));
        self.added.notify_one();
    }

    /// Waits until the queue is empty, unless the destination has already been stuck for a long
    /// time.
    pub(super) fn flush(&self) {
        let mut state = self.state.lock();
        let timeout = match state.writing_since {
            // The destination may have recovered, so wait for one more attempt.
            _ if state.error.is_some() => 2 * RETRY_PAUSE,
            Some(since) => LOG_FLUSH_TIMEOUT.saturating_sub(since.elapsed()),
            None => LOG_FLUSH_TIMEOUT,
        };

        let is_busy = |state: &mut State| !state.items.is_empty() || state.writing_since.is_some();
        self.written.wait_while_for(&mut state, is_busy, timeout);
    }

    pub(super) fn lost(&self) -> u64 {
        self.state.lock().lost
    }

    pub(super) fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        if let Some(error) = &state.error {
            return Some(format!("the log can't be written to standard error: {error}"));
        }
        if state.writing_since.is_some_and(|since| since.elapsed() > LOG_FLUSH_TIMEOUT) {
            return Some("standard error takes no more log lines; check what reads it".to_owned());
        }

        let has_gap = state.last_loss.is_some_and(|at| at.elapsed() < GAP_MEMORY);
        has_gap.then(|| "log lines were lost within the last minute".to_owned())
    }

    fn write_next<W>(&self, destination: &mut Destination<W>, gap_line: fn(u64) -> String)
    where
        W: FnMut(&[u8]) -> io::Result<usize>,
    {
        let item = self.take();
        let result = match &item {
            Item::Line(_, line) => destination.write_line(line),
            Item::Gap(lost) => destination.write_line(gap_line(*lost).as_bytes()),
        };

        let mut state = self.state.lock();
        state.writing_since = None;
        state.error = result.err();
        if state.error.is_some() {
            state.items.push_front(item);
            state.drop_ordinary_lines();
            drop(state);
            std::thread::sleep(RETRY_PAUSE);
        } else if state.items.is_empty() {
            self.written.notify_all();
        }
    }

    fn take(&self) -> Item {
        let mut state = self.state.lock();
        self.added.wait_while(&mut state, |state| state.items.is_empty());
        state.writing_since = Some(Instant::now());

        let item = state.items.pop_front().expect("the wait has ended");
        if let Item::Line(class, line) = &item {
            state.bytes[*class as usize] -= line.len();
        }
        item
    }
}

impl State {
    fn push(&mut self, item: Item) {
        match (&item, self.items.back_mut()) {
            (Item::Gap(lost), Some(Item::Gap(earlier))) => return *earlier += lost,
            (Item::Gap(_), _) => {}
            (Item::Line(class, line), _) => {
                let room =
                    if *class == Class::Change { AUDIT_QUEUE_BYTES } else { LOG_QUEUE_BYTES };
                let used = &mut self.bytes[*class as usize];
                if *used + line.len() > room {
                    return self.lose_line();
                }
                *used += line.len();
            }
        }
        self.items.push_back(item);
    }

    fn lose_line(&mut self) {
        self.lost += 1;
        self.last_loss = Some(Instant::now());
        self.push(Item::Gap(1));
    }

    /// Discards the ordinary lines, so that the audit lines get whatever space becomes free on a
    /// full disk.
    fn drop_ordinary_lines(&mut self) {
        self.bytes = [0; 2];
        for item in std::mem::take(&mut self.items) {
            match item {
                Item::Line(Class::Ordinary, _) => self.lose_line(),
                kept => self.push(kept),
            }
        }
    }
}

struct Destination<W> {
    write: W,
    /// Whether the output ends in the middle of a line.
    is_torn: bool,
}

impl<W: FnMut(&[u8]) -> io::Result<usize>> Destination<W> {
    fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_torn {
            self.write_all(b"\n")?;
        }
        self.write_all(line)
    }

    fn write_all(&mut self, mut rest: &[u8]) -> io::Result<()> {
        while !rest.is_empty() {
            match (self.write)(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    rest = &rest[written..];
                    self.is_torn = !rest.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(FULL_PAUSE)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Returns the text that the thread writes, up to its first failed write, to a disk that is
    /// full after `room` bytes.
    fn drain(queue: &LineQueue, room: usize) -> String {
        let room = Cell::new(room);
        let mut file = Vec::new();
        let write = |bytes: &[u8]| match bytes
            .len()
            .min(room.replace(room.get().saturating_sub(bytes.len())))
        {
            0 => {
                room.set(usize::MAX);
                Err(ErrorKind::StorageFull.into())
            }
            fits => io::Write::write(&mut file, &bytes[..fits]),
        };
        let mut destination = Destination { write, is_torn: false };
        while !queue.state.lock().items.is_empty() {
            queue.write_next(&mut destination, |lost| format!("{lost} lost\n"));
        }
        String::from_utf8(file).unwrap()
    }

    #[test]
    fn a_flood_leaves_marked_gaps_and_all_changes() {
        let queue = LineQueue::default();
        let flood =
            || (0..6).for_each(|_| queue.push(Class::Ordinary, vec![b' '; LOG_QUEUE_BYTES / 4]));
        flood();
        queue.push(Class::Change, "change\n".into());
        flood();
        assert_eq!(
            drain(&queue, usize::MAX).split_off(LOG_QUEUE_BYTES),
            "2 lost\nchange\n6 lost\n"
        );
    }

    #[test]
    fn changes_are_written_when_a_full_disk_has_room_again() {
        let check = |room, expect: &str, lost| {
            let queue = LineQueue::default();
            queue.push(Class::Ordinary, "one\n".into());
            queue.push(Class::Change, "change\n".into());
            queue.push(Class::Ordinary, "two\n".into());
            assert_eq!(drain(&queue, room), expect);
            assert_eq!(queue.lost(), lost);
            assert_eq!(queue.problem().is_some(), lost > 0);
        };
        check(0, "1 lost\nchange\n1 lost\n", 2);
        check(7, "one\ncha\nchange\n1 lost\n", 1);
        check(15, "one\nchange\ntwo\n", 0);
    }
}
