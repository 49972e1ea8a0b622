//! The addresses that a member advertises, and the hosts in its certificate.

use std::net::{IpAddr, SocketAddr};

use raft_kv_formats::node_config::check_addr;
use raft_kv_pki::endpoints::resolve;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};

/// The address for other members: the advertised one, or else the detected one.
pub(crate) fn advertised(listen: SocketAddr, advertise: Option<&str>) -> Result<String, Error> {
    check_listen_port(listen)?;
    match advertise {
        Some(addr) => Ok(check_advertised(addr)?),
        None => detect_addr(listen),
    }
}

/// Rejects port 0. The cluster records a member's address, so the port must not change at each
/// start.
pub(crate) fn check_listen_port(listen: SocketAddr) -> Result<(), Rejection> {
    if listen.port() == 0 {
        let why = format!(
            "{listen} would use another port at each start, so other members could not find this \
             member; choose a fixed port, such as 2380"
        );
        return Err(Rejection::invalid("listen address", why));
    }
    Ok(())
}

/// The address at which others reach a member that listens on `listen`: that address itself, or the
/// only address of the machine.
///
/// # Errors
/// [`Error::NotDone`] if the machine has no address yet, and [`Error::Rejected`] if it has several.
pub(crate) fn detect_addr(listen: SocketAddr) -> Result<String, Error> {
    if !listen.ip().is_unspecified() {
        return Ok(listen.to_string());
    }

    let mut addresses = machine_addresses();
    if listen.is_ipv4() && addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(IpAddr::is_ipv4);
    }

    match addresses[..] {
        [only] => Ok(SocketAddr::new(only, listen.port()).to_string()),
        [] => Err(Error::NotDone(NotDone::Unreachable(format!(
            "this machine has no address that others can connect to; wait for the network to \
                 come up, or set {}",
            Advice::AdvertiseAddr
        )))),
        _ => {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let why = format!(
                "it can't be derived from the listen address {listen}, because this machine has \
                 several addresses: {}; set it with {advertise_addr}",
                addresses.join(", "),
                advertise_addr = Advice::AdvertiseAddr
            );
            Err(Rejection::invalid("advertise address", why).into())
        }
    }
}

/// Whether `addr`, which was detected at an earlier start, can still lead to this member. A host
/// name is assumed to do so, because DNS often lags behind a restart.
pub(crate) fn is_still_own(listen: SocketAddr, addr: &str) -> bool {
    match addr.parse() {
        Ok(addr) => is_own(listen, &machine_addresses(), addr),
        Err(_) => !addr.is_empty(),
    }
}

/// The advertised address of the etcd API: the configured one, the listen address, or the host of
/// `addr` with the port that is listened on.
pub(crate) fn advertised_client(
    listen: SocketAddr,
    advertise: Option<&str>,
    addr: &str,
) -> Result<String, Rejection> {
    if let Some(given) = advertise {
        return check_advertised(given);
    }
    if !listen.ip().is_unspecified() {
        return Ok(listen.to_string());
    }
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    Ok(format!("{host}:{}", listen.port()))
}

/// Checks an address that a member is configured to advertise, and returns it.
///
/// # Errors
/// If it is not `HOST:PORT`, or if other machines can't connect to it.
pub fn check_advertised(addr: &str) -> Result<String, Rejection> {
    check_addr(addr)?;
    if addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_unspecified()) {
        let why = format!(
            "other machines can't connect to {addr}; use an address or a name of this machine"
        );
        return Err(Rejection::invalid("advertise address", why));
    }
    Ok(addr.to_owned())
}

/// The addresses of this machine that other machines can reach.
fn machine_addresses() -> Vec<IpAddr> {
    let Ok(interfaces) = if_addrs::get_if_addrs() else {
        return Vec::new();
    };
    let outward = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    interfaces.iter().map(if_addrs::Interface::ip).filter(outward).collect()
}

/// The first of `endpoints` (`host:port`) at which this machine is reached on the port of `listen`.
/// A name that also leads to other machines is not the address of a member.
///
/// # Errors
/// The error of the last endpoint that cannot be resolved, if no other endpoint matches.
pub(crate) async fn own_endpoint(
    listen: SocketAddr,
    endpoints: &[String],
) -> Result<Option<String>, Error> {
    let machine = machine_addresses();
    let mut unresolved = Ok(None);
    for endpoint in endpoints {
        match resolve(endpoint).await {
            Ok(found) if found.iter().all(|addr| is_own(listen, &machine, *addr)) => {
                return Ok(Some(endpoint.clone()));
            }
            Ok(_) => {}
            Err(Error::NotDone(why)) => {
                unresolved =
                    Err(Error::NotDone(NotDone::Unreachable(format!("{endpoint}: {why}"))));
            }
            Err(error) => return Err(error),
        }
    }
    unresolved
}

/// Whether `addr` leads to a member that listens on `listen`, on the machine with these addresses.
/// Some systems resolve their own name to a loopback address.
fn is_own(listen: SocketAddr, machine: &[IpAddr], addr: SocketAddr) -> bool {
    let own = listen.ip();
    let ip = addr.ip();
    let is_machine = ip.is_loopback() || (own.is_unspecified() && machine.contains(&ip));
    addr.port() == listen.port() && (ip == own || (is_machine && !own.is_loopback()))
}

/// The URL of the etcd API; empty if it is disabled.
pub(crate) fn client_url(addresses: Option<&(SocketAddr, String)>) -> String {
    addresses.map_or(String::new(), |(_, advertised)| format!("https://{advertised}"))
}

/// The hosts in a member's certificate: those of its advertised addresses, and the names of the
/// local host.
pub(crate) fn hosts_of(addr: &str, client_url: &str) -> Vec<String> {
    let client = client_url.strip_prefix("https://").unwrap_or_default();
    let own = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    host_of(addr).into_iter().chain(host_of(client)).chain(own).collect()
}

/// The host part of `host:port`.
pub(crate) fn host_of(addr: &str) -> Option<String> {
    addr.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_addresses_are_derived_or_required() {
        let check = |listen: &str, advertise: Option<&str>, expect: Result<&str, &str>| {
            let result = advertised(listen.parse().unwrap(), advertise);
            match expect {
                Ok(addr) => assert_eq!(result.unwrap(), addr),
                Err(part) => assert!(result.unwrap_err().to_string().contains(part)),
            }
        };
        check("127.0.0.1:5", None, Ok("127.0.0.1:5"));
        check("0.0.0.0:5", Some("a.example:9"), Ok("a.example:9"));
        check("127.0.0.1:0", None, Err("choose a fixed port"));
        check("127.0.0.1:0", Some("a.example:9"), Err("choose a fixed port"));
        check("127.0.0.1:5", Some("nohost"), Err("HOST:PORT"));
        check("127.0.0.1:5", Some("h:0"), Err("HOST:PORT"));
        check("127.0.0.1:5", Some(":80"), Err("HOST:PORT"));
        check("0.0.0.0:5", Some("0.0.0.0:5"), Err("can't connect to 0.0.0.0:5"));
        check("[::]:5", Some("[::]:5"), Err("can't connect to [::]:5"));
    }

    #[test]
    fn own_addresses_are_recognized() {
        let machine = [IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2])];
        let check = |listen: &str, addr: &str, expect: bool| {
            let (listen, addr) = (listen.parse().unwrap(), addr.parse().unwrap());
            assert_eq!(is_own(listen, &machine, addr), expect, "{listen} {addr}");
        };
        check("0.0.0.0:5", "10.0.0.2:5", true);
        check("0.0.0.0:5", "10.0.0.3:5", false);
        check("0.0.0.0:5", "10.0.0.2:6", false);
        check("0.0.0.0:5", "127.0.1.1:5", true);
        check("10.0.0.1:5", "10.0.0.1:5", true);
        check("10.0.0.1:5", "10.0.0.2:5", false);
        check("10.0.0.1:5", "127.0.1.1:5", true);
        // Members for tests, on one machine.
        check("127.0.0.1:5", "127.0.0.1:5", true);
        check("127.0.0.1:5", "127.0.0.2:5", false);
    }

    #[tokio::test]
    async fn the_own_endpoint_is_found_in_a_list() {
        let listen: SocketAddr = "127.0.0.1:5".parse().unwrap();
        let find = async |endpoints: &[&str]| {
            let endpoints: Vec<String> =
                endpoints.iter().map(|&endpoint| endpoint.into()).collect();
            own_endpoint(listen, &endpoints).await
        };
        assert_eq!(find(&["127.0.0.1:4", "127.0.0.1:5"]).await, Ok(Some("127.0.0.1:5".into())));
        assert_eq!(find(&["127.0.0.1:4"]).await, Ok(None));
        assert_eq!(find(&[]).await, Ok(None));
        assert_eq!(
            find(&["no-such-host.invalid:1", "127.0.0.1:5"]).await,
            Ok(Some("127.0.0.1:5".into()))
        );
        assert!(matches!(find(&["no-such-host.invalid:1"]).await, Err(Error::NotDone(_))));
        assert!(matches!(find(&["no port"]).await, Err(Error::Rejected(_))));
    }
}
