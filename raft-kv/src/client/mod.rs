//! [`Client`]: the same methods in the process of a member and over QUIC.

mod archiver;
mod auth;
mod backup;
mod backup_changes;
mod backup_content;
mod certificates;
#[allow(clippy::module_inception)]
mod client;
mod election;
mod enroll;
mod feeds;
mod history;
mod leases;
mod local_member;
mod members;
mod opaque;
mod quota;
mod range_stream;
mod remote;
mod renewal;
mod renewal_status;
mod rollback_points;
mod tenants;
mod watch;
mod weak_service;

pub use certificates::NewRotation;
pub use client::Client;
pub use election::{Candidate, CandidateKey, Election};
pub use enroll::{enroll, enroll_unlocked, readmit, readmit_in};
pub use feeds::{FeedBatch, FeedReader};
pub use local_member::{AdminAction, LocalMember};
pub use range_stream::RangeStream;
pub use renewal::renew_once;
pub use renewal_status::RenewalStatus;
pub use rollback_points::NewPoint;
pub use watch::Watch;
