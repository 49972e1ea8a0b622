//! Ends an HTTP/2 request whose client has stopped reading, and thereby releases everything that
//! the response holds.
//!
//! The response cannot end itself, because the transport polls it only when the client has made
//! room. Instead, the body tells its request's future when it has passed on data, and that future
//! ends if no more data is requested.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use raft_kv::serving::limits::CLIENT_SILENCE_TIMEOUT;
use tokio::time::{Sleep, sleep};

tokio::task_local! {
    /// Whether the body had data when it was last polled, within the current poll of its request.
    static HAD_DATA: Cell<Option<bool>>;
}

/// The result of a poll of a response's body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BodyPoll {
    /// The body had data to send.
    Ready,
    /// The body is waiting for its next message.
    Pending,
}

/// Notes the result of a poll of a response's body.
pub fn note_poll(poll: BodyPoll) {
    let had_data = poll == BodyPoll::Ready;
    // HTTP/1.1 has no such future. There, TCP notices a client that does not read.
    let _ = HAD_DATA.try_with(|noted| noted.set(Some(had_data)));
}

/// Runs `request`, which sends a response, until its client has taken nothing for
/// [`CLIENT_SILENCE_TIMEOUT`].
pub async fn while_read(request: impl Future<Output = ()>) {
    let mut request = pin!(request);
    let mut timeout: Option<Pin<Box<Sleep>>> = None;

    poll_fn(|context| {
        let poll = || (request.as_mut().poll(context), HAD_DATA.with(Cell::get));
        match HAD_DATA.sync_scope(Cell::new(None), poll) {
            (Poll::Ready(()), _) => return Poll::Ready(()),
            (Poll::Pending, Some(had_data)) => {
                timeout = had_data.then(|| Box::pin(sleep(CLIENT_SILENCE_TIMEOUT)))
            }
            (Poll::Pending, None) => {}
        }
        timeout.as_mut().map_or(Poll::Pending, |timeout| timeout.as_mut().poll(context))
    })
    .await;
}
