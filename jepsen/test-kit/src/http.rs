//! Single HTTP requests, as probes send them.

use std::io::{Read, Write};

/// Sends a request such as `GET /livez` on a dedicated connection, and returns the status code and
/// the whole response. If the server closes the connection instead, returns 0 and an empty string.
pub fn http_request(mut stream: impl Read + Write, request: &str) -> (u16, String) {
    let request = format!("{request} HTTP/1.1\r\nHost: raft-kv\r\nConnection: close\r\n\r\n");
    let mut response = Vec::new();
    // The server may close the connection before it has read everything.
    let _ = stream.write_all(request.as_bytes());
    let _ = stream.read_to_end(&mut response);

    let response = String::from_utf8_lossy(&response).into_owned();
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.unwrap_or_default(), response)
}
