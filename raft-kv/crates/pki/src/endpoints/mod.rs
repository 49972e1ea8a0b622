//! Parses and resolves the addresses of members, and chooses among them.

mod connect_first;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

pub use connect_first::connect_first;
use raft_kv_types::error::{Error, NotDone, Rejection};

use crate::limits;

/// How long [`with_resolved`] waits for name resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Converts `https://host:port` or `host:port` to `host:port`.
pub fn host_port(endpoint: &str) -> Result<String, Rejection> {
    let plain = endpoint.strip_prefix("https://").unwrap_or(endpoint).trim_end_matches('/');
    let has_port = plain.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if plain.contains("://") || !has_port {
        let why = format!("{endpoint:?} is not https://HOST:PORT or HOST:PORT");
        return Err(Rejection::invalid("endpoint", why));
    }
    Ok(plain.to_owned())
}

/// Resolves `addr` (`host:port`) to its addresses, IPv4 first. The result is never empty.
///
/// # Errors
/// [`Rejection::Invalid`] if `addr` has another form, [`NotDone::Unreachable`] if the name is not
/// known now.
pub async fn resolve(addr: &str) -> Result<Vec<SocketAddr>, Error> {
    let unreachable = |why: String| Error::NotDone(NotDone::Unreachable(why));
    if addr.len() > limits::MAX_ADDR_BYTES {
        return Err(Rejection::invalid("address", "it is too long; give host:port").into());
    }

    let found = tokio::net::lookup_host(addr).await.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => {
            let why = format!("it can't be resolved ({error}); give host:port");
            Error::Rejected(Rejection::invalid(format!("address {addr:?}"), why))
        }
        _ => unreachable(format!("the name can't be resolved ({error})")),
    })?;

    let mut resolved: Vec<SocketAddr> = found.collect();
    resolved.sort_by_key(SocketAddr::is_ipv6);
    if resolved.is_empty() {
        Err(unreachable("the name has no address".into()))
    } else {
        Ok(resolved)
    }
}

/// Returns the endpoints, followed by the IP addresses to which their names currently resolve.
pub async fn with_resolved(endpoints: Vec<String>) -> Vec<String> {
    let deadline = tokio::time::Instant::now() + RESOLVE_TIMEOUT;
    let mut all = endpoints.clone();
    for endpoint in &endpoints {
        if let Ok(Ok(found)) = tokio::time::timeout_at(deadline, resolve(endpoint)).await {
            all.extend(found.iter().map(ToString::to_string).filter(|addr| addr != endpoint));
        }
    }
    all
}
