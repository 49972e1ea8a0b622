//! [`Client`]: the same methods in the process of a member and over QUIC.

mod auth;
mod backup;
mod backup_content;
mod certificates;
#[allow(clippy::module_inception)]
mod client;
mod election;
mod events;
mod history;
mod leases;
mod local_member;
mod members;
#[cfg(any(test, feature = "serving"))]
mod node_certificates;
mod quota;
mod range_stream;
mod reply;
mod rollback_points;
#[cfg(any(test, feature = "serving"))]
mod server_support;
mod session;
mod watch;
mod weak_service;

pub(crate) use backup::write_full;
pub use certificates::NewRotation;
pub use client::Client;
pub use election::{Candidate, CandidateKey, Election};
pub use events::Events;
pub use local_member::LocalMember;
pub use range_stream::RangeStream;
pub use reply::Reply;
pub use rollback_points::NewPoint;
#[cfg(any(test, feature = "serving"))]
pub use server_support::AdminAction;
pub use session::{Lock, Session};
pub use watch::Watch;
pub(crate) use weak_service::WeakService;
