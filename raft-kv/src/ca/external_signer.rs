//! The external signer is a command that the operator provides to sign certificates when the
//! cluster does not hold the signing key.
//!
//! The command runs without a shell. It receives one JSON document on standard input, and writes a
//! PEM certificate to standard output. The output is not trusted, and is compared with the request
//! before it is used. The command's running time and output size are limited, and its whole process
//! group is killed afterwards.

use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use raft_kv_net::FairQueue;
use raft_kv_pki::{self as pki, Subject};
use raft_kv_types::error::Rejection;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::time::to_seconds;
use raft_kv_types::{CertificateAuthority, NodeId, Role};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tokio::sync::oneshot;

use crate::internal_limits::SIGNER_TIMEOUT;
use crate::member::config::ExternalSigner;

/// Maximum size of an external signer's output, in bytes.
const MAX_SIGNER_OUTPUT_BYTES: usize = 64 * 1024;
/// Maximum number of external signers that a member runs at the same time, half of them for one
/// node. Further requests wait.
const MAX_CONCURRENT_SIGNERS: usize = 4;
/// The maximum number of bytes that are logged from the command's standard error.
const MAX_LOGGED_BYTES: usize = 8 * 1024;
/// How often to check whether the command has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A configured external signer. Clones share the limit on concurrent runs.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    command: Arc<Vec<String>>,
    /// Shares the signer fairly among the nodes that need a certificate. The cluster's own requests
    /// use node ID 0.
    turns: Arc<FairQueue<NodeId>>,
    deadline: Duration,
}

/// The leaf certificate to sign.
pub(crate) struct LeafRequest<'a> {
    pub(crate) subject: &'a Subject,
    /// The public key (SPKI in DER).
    pub(crate) public_key: &'a [u8],
    /// The certificate signing request (DER) of the key's owner.
    pub(crate) request: &'a [u8],
    pub(crate) from: SystemTime,
    pub(crate) until: SystemTime,
}

fn refused(why: impl Into<String>) -> Rejection {
    Rejection::invalid("external signer", why)
}

fn pem(tag: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(tag, der), config)
}

/// Encodes a JSON object from fields whose values are already encoded as JSON.
fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

/// Encodes a JSON string, using only ASCII characters.
fn quoted(text: &str) -> String {
    let mut json = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => json.push_str("\\\""),
            '\\' => json.push_str("\\\\"),
            '\n' => json.push_str("\\n"),
            ' '..='~' => json.push(c),
            other => {
                for unit in other.encode_utf16(&mut [0; 2]) {
                    json.push_str(&format!("\\u{unit:04x}"));
                }
            }
        }
    }
    json + "\""
}

impl Signer {
    /// Checks and stores the command.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if the command is empty.
    pub(crate) fn new(given: &ExternalSigner) -> Result<Self, Rejection> {
        if given.command.first().is_none_or(String::is_empty) {
            return Err(refused("its command is empty; set a program"));
        }

        let command = Arc::new(given.command.clone());
        let turns = Arc::new(FairQueue::new(MAX_CONCURRENT_SIGNERS, MAX_CONCURRENT_SIGNERS / 2));
        Ok(Self { command, turns, deadline: SIGNER_TIMEOUT })
    }

    /// Requests a leaf certificate (DER) under `authority` and checks that its content matches the
    /// request. The caller must verify the signature.
    pub(crate) async fn leaf(
        &self,
        authority: &CertificateAuthority,
        wanted: &LeafRequest<'_>,
    ) -> Result<Bytes, Rejection> {
        let LeafRequest { subject, public_key, from, until, .. } = *wanted;

        let mut fields = subject_fields(subject);
        let names = pki::leaf_host_names(&subject.hosts);
        let alternative: Vec<String> = names.iter().map(|name| openssl_name(name)).collect();
        let usages = if subject.role.is_member() { "clientAuth,serverAuth" } else { "clientAuth" };
        let subject_text: String =
            fields.iter().map(|(field, value)| format!("/{field}={value}")).collect();
        fields.push(("text", subject_text));
        let fields: Vec<_> = fields.iter().map(|(field, value)| (*field, quoted(value))).collect();
        let names: Vec<String> = names.iter().map(|name| quoted(name)).collect();

        let document = object(&[
            ("version", "1".into()),
            ("kind", quoted("leaf")),
            ("csr_pem", quoted(&pem("CERTIFICATE REQUEST", wanted.request))),
            ("public_key_pem", quoted(&pem("PUBLIC KEY", public_key))),
            ("issuer_pem", quoted(&pem("CERTIFICATE", authority.signing_certificate()))),
            ("subject", object(&fields)),
            ("hosts", format!("[{}]", names.join(","))),
            ("subject_alt_names", quoted(&alternative.join(","))),
            ("extended_key_usage", quoted(usages)),
            ("not_before", to_seconds(from).to_string()),
            ("not_after", to_seconds(until).to_string()),
            ("cluster", quoted(&subject.cluster.to_string())),
            ("node", quoted(&subject.node.to_string())),
            ("role", quoted(subject.role.as_str())),
        ]);

        let response = self.ask(subject.node, document.into_bytes()).await?;
        let [leaf] = <[Bytes; 1]>::try_from(answer_certificates(&response)?)
            .map_err(|_| refused("it returned several certificates instead of one"))?;

        let now = SystemTime::now();
        pki::check_external_leaf(&leaf, subject, public_key, (from, until), now).map_err(
            |rejection| refused(format!("its certificate is not accepted: {rejection}")),
        )?;
        Ok(leaf)
    }

    /// Requests a cross-signed certificate, in which the active root certifies another authority.
    /// `request` is that authority's certificate signing request, and `other` is its certificate,
    /// both in DER form. Returns the new certificate with its chain to the active root. The caller
    /// must verify it.
    pub(crate) async fn cross(
        &self,
        active: &CertificateAuthority,
        request: &[u8],
        other: &[u8],
        until: SystemTime,
    ) -> Result<Bytes, Rejection> {
        let from = SystemTime::now().checked_sub(pki::BACK_DATE).unwrap_or(SystemTime::UNIX_EPOCH);
        let document = object(&[
            ("version", "1".into()),
            ("kind", quoted("cross")),
            ("csr_pem", quoted(&pem("CERTIFICATE REQUEST", request))),
            ("certificate_pem", quoted(&pem("CERTIFICATE", other))),
            ("issuer_pem", quoted(&pem("CERTIFICATE", active.signing_certificate()))),
            ("not_before", to_seconds(from).to_string()),
            ("not_after", to_seconds(until).to_string()),
        ]);

        let response = self.ask(NodeId(0), document.into_bytes()).await?;
        Ok(answer_certificates(&response)?.concat().into())
    }

    /// Runs the command and returns its standard output.
    async fn ask(&self, node: NodeId, document: Vec<u8>) -> Result<Vec<u8>, Rejection> {
        let turn = self.turns.turn(node, 1).await;
        let command = self.command.clone();
        let deadline = self.deadline;

        let (sender, mut answered) = oneshot::channel();
        let cancelled = Arc::new(AtomicBool::new(false));
        let guard = CancelOnDrop(cancelled.clone());

        let run = move || {
            let result = run(&command, document, deadline, &cancelled);
            drop(turn);
            let _ = sender.send(result);
        };
        #[expect(clippy::disallowed_methods, reason = "this function waits for the result")]
        let started = thread::Builder::new().name("signer".into()).spawn(run);
        started.map_err(|error| refused(format!("it can't be started: {error}")))?;

        let result =
            (&mut answered).await.map_err(|_| refused("its thread has exited unexpectedly"))?;
        drop(guard);
        result
    }
}

/// Tells the thread that runs the command that the caller's future was dropped, so that the thread
/// kills the command.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the subject's fields, with OpenSSL's field names and in the order that the cluster's own
/// certificates use.
fn subject_fields(subject: &Subject) -> Vec<(&'static str, String)> {
    let id = subject.node.to_string();
    let mut fields = if subject.role == Role::Client {
        vec![("CN", subject.name.clone()), ("serialNumber", id)]
    } else {
        vec![("CN", id)]
    };
    fields.push(("OU", subject.role.as_str().to_owned()));
    fields.push(("O", subject.cluster.to_string()));
    fields
}

fn openssl_name(name: &str) -> String {
    let kind = if name.parse::<std::net::IpAddr>().is_ok() { "IP" } else { "DNS" };
    format!("{kind}:{name}")
}

fn answer_certificates(response: &[u8]) -> Result<Vec<Bytes>, Rejection> {
    let text = std::str::from_utf8(response).map_err(|_| refused("its output is not text"))?;
    let blocks = pem::parse_many(text).map_err(|_| refused("its output is not PEM"))?;
    if blocks.is_empty() || blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        return Err(refused("its output does not contain a PEM certificate"));
    }
    Ok(blocks.into_iter().map(|block| block.into_contents().into()).collect())
}

/// A running command. On drop, its process group is killed and the process is reaped.
struct SignerProcess(Child);

impl SignerProcess {
    /// Whether the command has exited. This does not reap the process, so its ID cannot be reused
    /// before its process group is killed.
    fn has_exited(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        !matches!(waitid(WaitId::Pid(Pid::from_child(&self.0)), options), Ok(None))
    }

    fn end(&mut self) -> std::io::Result<std::process::ExitStatus> {
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        self.0.wait()
    }
}

impl Drop for SignerProcess {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

fn start(command: &[String]) -> Result<SignerProcess, Rejection> {
    let (program, arguments) =
        command.split_first().expect("the command was checked by `Signer::new`");

    let mut started = Command::new(program);
    started.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    // Use a separate process group, so that the command can be killed together with its children,
    // and does not receive signals that are meant for the member.
    started.process_group(0);

    for (name, _) in std::env::vars_os() {
        // The configuration of this process may contain secrets.
        if name.to_string_lossy().starts_with("RAFT_KV") {
            started.env_remove(name);
        }
    }

    let child = started
        .spawn()
        .map_err(|error| refused(format!("{program:?} can't be started: {error}")))?;
    Ok(SignerProcess(child))
}

#[expect(clippy::disallowed_methods, reason = "the threads end when the signer closes its pipes")]
fn run(
    command: &[String],
    document: Vec<u8>,
    deadline: Duration,
    cancelled: &AtomicBool,
) -> Result<Vec<u8>, Rejection> {
    let until = Instant::now() + deadline;
    let mut running = start(command)?;

    let mut stdin = running.0.stdin.take();
    let stdout = running.0.stdout.take().expect("piped");
    let stderr = running.0.stderr.take().expect("piped");

    // The command may exit without reading its input.
    let writer = thread::spawn(move || stdin.take().map(|mut stdin| stdin.write_all(&document)));
    let too_large = Arc::new(AtomicBool::new(false));
    let overflow = too_large.clone();
    let reader = thread::spawn(move || {
        let mut response = Vec::new();
        let read = stdout.take(MAX_SIGNER_OUTPUT_BYTES as u64 + 1).read_to_end(&mut response);
        overflow.store(response.len() > MAX_SIGNER_OUTPUT_BYTES, Ordering::Relaxed);
        read.map(|_| response)
    });
    let logger = thread::spawn(move || log(stderr));

    let abort_reason = loop {
        if running.has_exited() {
            break None;
        }
        if too_large.load(Ordering::Relaxed) {
            break Some(format!("its output exceeds {MAX_SIGNER_OUTPUT_BYTES} bytes"));
        }
        if Instant::now() >= until {
            break Some(format!(
                "it did not finish within {} s and was killed",
                deadline.as_secs_f32()
            ));
        }
        if cancelled.load(Ordering::Relaxed) {
            break Some("the request was cancelled".into());
        }
        thread::sleep(POLL_INTERVAL);
    };

    let status =
        running.end().map_err(|error| refused(format!("it can't be waited for: {error}")))?;
    // The process group has been killed, so all pipes are closed and the threads will finish.
    let response = reader.join().expect("the thread does not panic");
    let _ = writer.join();
    let _ = logger.join();

    if let Some(abort_reason) = abort_reason {
        return Err(refused(abort_reason));
    }
    // A command that writes too much may fail because of the closed pipe. Report the real reason.
    if too_large.load(Ordering::Relaxed) {
        return Err(refused(format!("its output exceeds {MAX_SIGNER_OUTPUT_BYTES} bytes")));
    }
    if !status.success() {
        return Err(refused(format!(
            "it failed ({status}); see its messages in this member's log"
        )));
    }
    response.map_err(|error| refused(format!("its output can't be read: {error}")))
}

/// Logs the beginning of the command's standard error, and discards the rest so that the command
/// does not block on a full pipe.
fn log(mut stderr: impl Read) {
    let mut output = Vec::new();
    let _ = (&mut stderr).take(MAX_LOGGED_BYTES as u64).read_to_end(&mut output);

    static RUNS: LogLimit = LogLimit::new();
    if !output.is_empty()
        && let Some(omitted) = RUNS.admit()
    {
        for line in String::from_utf8_lossy(&output).lines().filter(|line| !line.trim().is_empty())
        {
            tracing::warn!(omitted, "external signer: {}", line.escape_debug());
        }
    }

    let _ = std::io::copy(&mut stderr, &mut std::io::sink());
}

#[cfg(test)]
mod tests;
