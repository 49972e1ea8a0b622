//! Parses the addresses of members in options and environment variables.

use raft_kv_grpc::endpoints::without_password;

use crate::failure::Failure;

/// Parses a comma-separated list of endpoints to `HOST:PORT`.
pub fn parse_endpoints(list: &str) -> Result<Vec<String>, Failure> {
    let endpoints: Vec<String> = list
        .split(',')
        .map(str::trim)
        .filter(|endpoint| !endpoint.is_empty())
        .map(parse_endpoint)
        .collect::<Result<_, _>>()?;
    if endpoints.is_empty() {
        return Err(Failure::usage("the list of endpoints is empty; expected HOST:PORT,…"));
    }
    Ok(endpoints)
}

/// Parses one endpoint to `HOST:PORT`. The prefix `https://` and a trailing slash are optional.
pub fn parse_endpoint(given: &str) -> Result<String, Failure> {
    let invalid = |why: &str| {
        let redacted = without_password(given);
        Failure::usage(format!(
            "invalid endpoint {redacted:?}: {why}; expected HOST:PORT or https://HOST:PORT"
        ))
    };
    let host_and_port = match given.split_once("://") {
        Some(("https", host_and_port)) => host_and_port,
        Some(("http", _)) => return Err(invalid("plain HTTP is not supported")),
        Some((scheme, _)) => return Err(invalid(&format!("unknown scheme {scheme:?}"))),
        None => given,
    };

    let address = host_and_port.strip_suffix('/').unwrap_or(host_and_port);
    if address.contains(['/', '?', '#', '@']) || address.contains(char::is_whitespace) {
        return Err(invalid("it has more than a host and a port"));
    }

    let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("it has no port"))?;
    if !matches!(port.parse::<u16>(), Ok(1..)) || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid("the port must be from 1 to 65535"));
    }

    let bracketed = host.starts_with('[') && host.ends_with(']') && host.len() > 2;
    if host.is_empty() {
        return Err(invalid("it has no host"));
    }
    if host.contains([':', '[', ']']) && !bracketed {
        return Err(invalid("an IPv6 address must be in brackets"));
    }
    Ok(address.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_endpoint(given: &str, expect: Result<&str, &str>) {
        match (parse_endpoint(given), expect) {
            (Ok(got), Ok(expected)) => assert_eq!(got, expected),
            (Err(failure), Err(part)) => {
                assert!(failure.message.contains(part), "{failure} lacks {part:?}")
            }
            (got, expected) => panic!("{given:?}: got {got:?}, expected {expected:?}"),
        }
    }

    #[test]
    fn endpoint_requires_host_and_port() {
        check_endpoint("127.0.0.1:2380", Ok("127.0.0.1:2380"));
        check_endpoint("https://node-1.example:2380/", Ok("node-1.example:2380"));
        check_endpoint("[::1]:2380", Ok("[::1]:2380"));
        check_endpoint("http://127.0.0.1:2380", Err("plain HTTP"));
        check_endpoint("quic://127.0.0.1:2380", Err("unknown scheme \"quic\""));
        check_endpoint("127.0.0.1", Err("no port"));
        check_endpoint("127.0.0.1:0", Err("from 1 to 65535"));
        check_endpoint("127.0.0.1:65536", Err("from 1 to 65535"));
        check_endpoint("127.0.0.1:+1", Err("from 1 to 65535"));
        check_endpoint(":2380", Err("no host"));
        check_endpoint("::1:2380", Err("brackets"));
        check_endpoint("https://host:1/v3", Err("more than a host"));
        check_endpoint("user@host:1", Err("more than a host"));
        check_endpoint("https://user:secret@host:1", Err("invalid endpoint \"***@host:1\""));
        check_endpoint("a b:1", Err("more than a host"));
    }
}
