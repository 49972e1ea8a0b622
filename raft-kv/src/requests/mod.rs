//! Serves the requests to a member, whether they come from its own process or over QUIC. `dispatch`
//! passes each request through the checks in `access`, and then to one of the `handlers`.

pub(crate) mod access;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod direct_gets;
pub(crate) mod dispatch;
pub(crate) mod handlers;
pub(crate) mod memory_use;
pub(crate) mod opaque;
