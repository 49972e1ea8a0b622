//! Users, roles and permissions: their replicated records, how they change, and the check of what a
//! caller may do.
//!
//! Every request is checked completely, including all operations of nested transactions. This
//! happens when a member receives the request, and again when the command is applied. Passwords are
//! only stored here; they are checked by the member that receives a login.

mod authorizer;
mod callers;
mod change;
mod key_range_set;
mod query;
mod records;
mod reserved_keys;

pub use authorizer::{AccessRequest, Authorizer};
pub use callers::{
    administers, admit, authorize, certificate_user, is_limited, issued_for, named_user, refreshed,
    still_authorized,
};
pub(crate) use change::purge;
pub use change::{change, validate};
pub(crate) use key_range_set::KeyRangeSet;
pub use query::query;
pub use records::{
    AuthStatus, RoleRecord, UserRecord, role, role_names, status, user, user_names, users,
};
pub(crate) use records::{ROOT, status_key, user_key};
