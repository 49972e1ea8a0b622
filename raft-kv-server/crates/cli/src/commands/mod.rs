//! Each family of commands has its own file. A command sends requests to the cluster, prints the
//! responses, and returns its result.

pub mod autolock;
pub mod backup;
pub mod ca;
mod ca_status;
pub mod cert;
pub mod check;
pub mod cluster;
pub mod completion;
mod compromise;
pub mod config;
pub mod enroll;
pub mod health;
pub mod history;
pub mod kv;
pub mod lease;
pub mod member;
mod moment;
pub mod node;
pub mod orchestration;
mod overview;
pub mod passwd;
pub mod quota;
pub mod ready;
pub mod recover;
mod renew;
pub mod rollback;
pub mod rollback_target;
pub mod token;
pub mod txn;
mod verdict;
pub mod watch;
