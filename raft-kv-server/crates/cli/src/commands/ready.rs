//! `ready`: whether the member on this machine serves requests, for probes that run a command. The
//! member answers on a Unix socket in its data directory, so no certificate, key or port is needed.

use std::io;
use std::path::Path;
use std::time::Duration;

use raft_kv::certificates::is_locked;
use raft_kv::serving::local_socket::{self, MONITORING_SOCKET};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::args::ReadyArgs;
use crate::failure::{Failure, Kind};
use crate::output::{Output, json};

/// Shorter than Kubernetes' default probe timeout of one second.
const TIMEOUT: Duration = Duration::from_millis(800);
const REQUEST: &[u8] = b"GET /readyz?verbose HTTP/1.1\r\nHost: raft-kv\r\n\r\n";

pub async fn run(args: &ReadyArgs, output: &mut Output) -> Result<(), Failure> {
    let not_ready =
        |why: &str| Failure::new(Kind::NotDone, format!("the member is not ready: {why}"));
    let response = match tokio::time::timeout(TIMEOUT, ask(&args.data_dir)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(not_ready(&why_silent(&args.data_dir, &error))),
        Err(_) => return Err(not_ready(&format!("it did not respond within {TIMEOUT:?}"))),
    };

    if response.starts_with("HTTP/1.1 200 ") {
        return output.print(|| json::field("ready", true), || "ready".to_owned());
    }

    let failed: Vec<&str> = response.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
    Err(not_ready(&format!(
        "{}; `raft-kv member ls` shows which members respond",
        failed.join("; ")
    )))
}

/// Requests the page for readiness from the member in `data_dir`.
async fn ask(data_dir: &Path) -> io::Result<String> {
    let mut stream = local_socket::connect(data_dir, MONITORING_SOCKET).await?;
    stream.write_all(REQUEST).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Explains why no member responds.
fn why_silent(data_dir: &Path, error: &io::Error) -> String {
    let dir = data_dir.display();
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            format!(
                "this user has no access to {dir}; run the command as the owner of the directory"
            )
        }
        _ if is_locked(data_dir).unwrap_or(false) => {
            format!(
                "no member serves requests with the data in {dir}; it needs its unlock key to start"
            )
        }
        _ => format!(
            "no member serves requests with the data in {dir}; if it is starting, its log says why"
        ),
    }
}
