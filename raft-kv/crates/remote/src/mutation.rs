//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_net::mutation::*;

raft_kv_types::mutations! {
    /// A client continues to use its previous certificate.
    KeepOldCredentials,
    /// A client takes a response that it can't decode for a rejection.
    UnreadableAsRejected,
}
