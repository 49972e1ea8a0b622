//! [`Client`]: the same methods in the process of a member and over QUIC.

mod archiver;
mod auth;
mod backup;
mod backup_changes;
mod backup_content;
mod backup_reports;
mod certificates;
#[allow(clippy::module_inception)]
mod client;
mod election;
mod events;
mod history;
mod leases;
mod local_member;
mod members;
mod node_certificates;
mod quota;
mod range_stream;
mod rollback_points;
mod session;
mod watch;
mod weak_service;

pub use certificates::NewRotation;
pub use client::Client;
pub use election::{Candidate, CandidateKey, Election};
pub use events::Events;
#[cfg(any(test, feature = "serving"))]
pub use local_member::AdminAction;
pub use local_member::LocalMember;
pub use range_stream::RangeStream;
pub use rollback_points::NewPoint;
pub use session::{Lock, Session};
pub use watch::Watch;
