//! The result of a request, together with the header that says which state it came from.

use raft_kv_types::Header;

/// A member's reply to a request.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// let reply = client.range(raft_kv::RangeRequest::prefix("services/")).await?;
/// println!("{} keys at revision {}", reply.body.count, reply.header.revision);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply<T> {
    /// The member that replied, and its revision and term at that time.
    pub header: Header,
    /// The result of the request.
    pub body: T,
}

impl<T> Reply<T> {
    /// Converts the body, and keeps the header.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Reply<U> {
        Reply { header: self.header, body: convert(self.body) }
    }
}

impl<T> From<(Header, T)> for Reply<T> {
    fn from((header, body): (Header, T)) -> Self {
        Self { header, body }
    }
}

impl<T> From<Reply<T>> for (Header, T) {
    fn from(reply: Reply<T>) -> Self {
        (reply.header, reply.body)
    }
}
