//! What the floods on both ports have in common.

use std::time::Duration;

/// The key that the floods read, write and watch. It is also the name of everything else that they
/// refer to. Its length makes it a well-formed token secret, which a member has to look up.
pub const KEY: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
/// The size of a value, in bytes. A response with one value is too small for the response budget.
pub const VALUE_BYTES: usize = 3000;
/// The pause after the member has closed or refused a connection.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(30);

/// What a caller does with the requests that it sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Manner {
    /// It reads the responses.
    Completed,
    /// It cancels each request as soon as the member has received it.
    Cancelled,
    /// It keeps the requests open, and uses flow control to refuse their responses.
    Unread,
    /// It allows the member to send any amount, but never reads from its TCP socket.
    UnreadSocket,
}
