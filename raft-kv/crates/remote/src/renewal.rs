//! Renewal of a client's certificate, in its files and in the running client.
//!
//! A certificate is renewed when it is due, or when the cluster reports a new root. The new key is
//! written to disk before the request is sent, so a lost response can be requested again with the
//! same key. The new certificate is also written before it is used, which means that the files are
//! never older than the certificate in use.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use raft_kv_formats::messages::{Request, Response};
use raft_kv_net::{ResponseStream, log_panic};
use raft_kv_pki::certificate_response::renewed_credentials_from;
use raft_kv_pki::ext::{CredentialsExt, RenewalStatusExt};
use raft_kv_pki::renewal::{on_disk, store, stored_next_key};
use raft_kv_pki::renewal_schedule::RenewalSchedule;
use raft_kv_pki::renewal_status::{RENEWAL_ADVICE, RenewalStatus};
use raft_kv_pki::tls::direct_root_of;
use raft_kv_pki::{Credentials, read_credentials_in, update_credentials};
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv_types::{CaRequest, CaResponse};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::{OpenStream, RemoteConnection};
use crate::outgoing::{content_of, decode_response, unexpected};

/// The interval between checks if only other processes renew the files. It is shorter than the time
/// for which a rejected certificate is retried.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// First pause after a failure. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Renews the certificate in `dir` once, through a member at one of `endpoints`.
///
/// # Errors
/// [`Error::Rejected`] if the certificate or an endpoint is invalid; [`Error::NotDone`] if no
/// endpoint responds; [`Error::Stopped`] if files can't be written.
pub async fn renew_once(
    endpoints: &[String],
    dir: impl AsRef<Path>,
) -> Result<RenewalStatus, Error> {
    let dir = dir.as_ref();
    let credentials = read_credentials_in(dir)?;
    credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;
    let remote = RemoteConnection::connect(endpoints, credentials.clone()).await?;

    let new = request_certificate(&remote, &credentials, dir).await?;
    // Connect with the new certificate, so that the cluster sees it in use.
    RemoteConnection::connect(endpoints, new.clone()).await?;
    Ok(RenewalStatus::of(&new, 1)?)
}

/// Renews the certificate of `remote` in the files in `dir` until `remote` is dropped.
pub fn start(remote: &Arc<RemoteConnection>, dir: PathBuf) -> Result<(), Rejection> {
    let credentials = remote.credentials();
    let (status, renewals) = watch::channel(RenewalStatus::of(&credentials, 0)?);
    let schedule = RenewalSchedule::of(&credentials)?;

    let mut renewer = ClientRenewer {
        remote: Arc::downgrade(remote),
        dir,
        status,
        schedule,
        backoff: Backoff::new(FIRST_PAUSE, MAX_PAUSE),
    };
    let renewing = async move { while renewer.round().await {} };
    #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
    let task = tokio::spawn(log_panic("certificate-renewal", renewing));
    remote.set_renewer(task.abort_handle(), renewals);
    Ok(())
}

/// Uses the credentials that `load` returns, whenever they change, until `remote` is dropped.
pub fn reload(
    remote: &Arc<RemoteConnection>,
    load: impl Fn() -> Option<Credentials> + Send + 'static,
) -> Result<(), Rejection> {
    let (sender, renewals) = watch::channel(RenewalStatus::of(&remote.credentials(), 0)?);
    let weak = Arc::downgrade(remote);
    #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
    let task = tokio::spawn(log_panic("certificate-reload", async move {
        let mut unusable = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let Some(remote) = weak.upgrade() else { return };
            let old = remote.credentials();
            let Some(new) = load().filter(|new| *new != old) else { continue };

            let renewed = sender.borrow().renewed + u64::from(new.chain != old.chain);
            match RenewalStatus::of(&new, renewed) {
                Ok(status) => {
                    remote.switch_credentials(new).await;
                    sender.send_replace(status);
                }
                // This failure has already been logged.
                Err(_) if unusable.as_ref() == Some(&new) => {}
                Err(error) => {
                    tracing::warn!(%error, "the new certificate can't be used; the previous one \
                                            stays in use");
                    unusable = Some(new);
                }
            }
        }
    }));
    remote.set_renewer(task.abort_handle(), renewals);
    Ok(())
}

/// Requests a new certificate from the cluster and writes it to the files.
async fn request_certificate(
    remote: &RemoteConnection,
    old: &Credentials,
    dir: &Path,
) -> Result<Credentials, Error> {
    let key = stored_next_key(dir, old).await?;
    let call = Request::Trust(CaRequest::Renew { request: key.request().into() });
    let (_, reply) = content_of(remote.call(call, DEFAULT_REQUEST_TIMEOUT).await)?;

    let credentials = renewed_credentials_from(reply, &key, old)?;
    if let Err(rejection) = credentials.check_date(SystemTime::now(), "ask another member") {
        // The member's clock is wrong. The current certificate stays in use.
        remote.leave_endpoint();
        return Err(rejection.into());
    }

    store(dir, old, credentials, key).await
}

/// A random duration up to `time`, which spreads the requests of many clients.
fn random_part_of(time: Duration) -> Duration {
    time.mul_f64(rand::rng().random())
}

struct ClientRenewer {
    remote: Weak<RemoteConnection>,
    dir: PathBuf,
    status: watch::Sender<RenewalStatus>,
    schedule: RenewalSchedule,
    backoff: Backoff,
}

/// How new credentials differ from the credentials in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Changed {
    /// The certificate is new, and the roots may be new too.
    Certificate,
    /// Only the trusted roots are new.
    RootsOnly,
}

impl ClientRenewer {
    /// Follows the cluster on one connection, and backs off if that fails. Returns false once the
    /// client has been dropped.
    async fn round(&mut self) -> bool {
        let Err(error) = self.follow().await else { return self.remote.strong_count() > 0 };
        tracing::warn!(%error, "failed to keep the certificate up to date; retrying");

        let mut pause = self.backoff.next_pause();
        if error == Error::NotDone(NotDone::Deadline) {
            // The members may be overloaded, so even the first retries are spread widely.
            pause = pause.max(random_part_of(DEFAULT_REQUEST_TIMEOUT));
        }

        self.status.send_modify(|status| {
            let times = status.failed.as_ref().map_or(0, |(_, times)| *times);
            status.failed = Some((error, times + 1));
        });

        tokio::time::sleep(pause).await;
        self.remote.strong_count() > 0
    }

    /// Follows the cluster until the certificate has been replaced or the connection is lost.
    async fn follow(&mut self) -> Result<(), Error> {
        let Some(remote) = self.remote.upgrade() else { return Ok(()) };
        if self.load_replaced_files(&remote).await? {
            self.backoff.reset();
        }

        let request = Request::Trust(CaRequest::Watch);
        let opened = remote.open(&request, Instant::now() + DEFAULT_REQUEST_TIMEOUT).await?;
        // This task must not keep the client alive while it waits.
        drop(remote);

        self.status.send_if_modified(|status| status.failed.take().is_some());
        self.follow_stream(opened).await
    }

    /// Renews the certificate when the cluster announces new roots, or when it is due.
    async fn follow_stream(&mut self, opened: OpenStream) -> Result<(), Error> {
        let mut message = opened.first;
        let mut stream = opened.stream;

        loop {
            let Some(remote) = self.remote.upgrade() else { return Ok(()) };
            let is_replaced = self.handle_message(&remote, &message).await?;
            // Reset the backoff only now, because the renewal can fail even if connecting succeeds.
            self.backoff.reset();
            if is_replaced || self.load_replaced_files(&remote).await? {
                return Ok(());
            }
            drop(remote);

            let Some(next) = self.next(&mut stream, message).await? else {
                tokio::time::sleep(FIRST_PAUSE).await;
                return Ok(());
            };
            message = next;
        }
    }

    /// Returns the cluster's next message, or `message` again when it is time for a check. Returns
    /// `None` if the member has shut down or the connection is lost.
    async fn next(
        &self,
        stream: &mut ResponseStream,
        message: Response,
    ) -> Result<Option<Response>, Error> {
        // The wait is short enough to notice soon if another process has renewed the files.
        let wait = self.schedule.wait(SystemTime::now()).unwrap_or_default();
        match tokio::time::timeout(wait, stream.next()).await {
            Err(_) => Ok(Some(message)),
            Ok(Ok(Some(frame))) => Ok(Some(decode_response(frame)?.1)),
            Ok(_) => Ok(None),
        }
    }

    /// Acts on a message of the cluster. Returns whether the certificate was replaced.
    async fn handle_message(
        &mut self,
        remote: &Arc<RemoteConnection>,
        message: &Response,
    ) -> Result<bool, Error> {
        let Response::Trust(CaResponse::Roots { roots, issuing, renew_within_ms }) = message else {
            return Err(unexpected(message));
        };

        let credentials = remote.credentials();
        let roots: Vec<Vec<u8>> = roots.iter().map(|root| root.to_vec()).collect();
        let has_migrated = direct_root_of(&credentials)? == Some(*issuing);
        if !has_migrated {
            self.schedule.root_changed(SystemTime::now(), Duration::from_millis(*renew_within_ms));
        }

        if self.schedule.wait(SystemTime::now()).is_some() {
            // If the root has changed, the new certificate comes with the roots.
            return Ok(has_migrated && self.update_roots(remote, credentials, roots).await?);
        }

        // A process that shares the files may have renewed them already.
        if self.load_replaced_files(remote).await? {
            return Ok(true);
        }

        let new = request_certificate(remote, &remote.credentials(), &self.dir).await?;
        self.switch_to(remote, new, Changed::Certificate).await?;
        tracing::info!(root = %issuing, "renewed this client's certificate");
        Ok(true)
    }

    /// Stores and uses the cluster's roots. Returns whether the files had a newer certificate.
    async fn update_roots(
        &mut self,
        remote: &Arc<RemoteConnection>,
        old: Credentials,
        roots: Vec<Vec<u8>>,
    ) -> Result<bool, Error> {
        if roots.is_empty() || roots == old.roots {
            return Ok(false);
        }

        let (cert_dir, old_chain) = (self.dir.clone(), old.chain.clone());
        let new = Credentials { roots, ..old.clone() };
        let stored = on_disk(move || update_credentials(&cert_dir, &old, new)).await?;

        let is_renewed = stored.chain != old_chain;
        let changed = if is_renewed { Changed::Certificate } else { Changed::RootsOnly };
        self.switch_to(remote, stored, changed).await?;
        Ok(is_renewed)
    }

    /// Switches to the certificate in the files if it is a different one. Returns whether it did.
    async fn load_replaced_files(&mut self, remote: &Arc<RemoteConnection>) -> Result<bool, Error> {
        let in_use = remote.credentials();
        let Ok(stored) = read_credentials_in(&self.dir) else { return Ok(false) };
        let same_node =
            matches!((in_use.identity(), stored.identity()), (Ok(a), Ok(b)) if a.node == b.node);
        if in_use.chain == stored.chain || !same_node {
            return Ok(false);
        }
        self.switch_to(remote, stored, Changed::Certificate).await?;
        Ok(true)
    }

    /// Switches to new credentials.
    async fn switch_to(
        &mut self,
        remote: &Arc<RemoteConnection>,
        new: Credentials,
        changed: Changed,
    ) -> Result<(), Error> {
        let is_renewed = changed == Changed::Certificate;
        let renewed = self.status.borrow().renewed + u64::from(is_renewed);
        let status = RenewalStatus::of(&new, renewed)?;
        if is_renewed {
            self.schedule = RenewalSchedule::of(&new)?.received_at(SystemTime::now());
        }

        remote.switch_credentials(new).await;
        self.status.send_replace(status);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_formats::messages::ServiceResult;
    use raft_kv_net::{AcceptedConnection, Endpoint, LiveTrust};
    use raft_kv_pki::{
        LEAF_VALIDITY, NodeKey, RootKey, Subject, issue, request_public_key, write_credentials,
    };
    use raft_kv_types::codec::Wire;
    use raft_kv_types::{ClusterId, Header, NodeId, Role};

    use super::*;

    fn leaf(root: &RootKey, role: Role, public_key: &[u8], now: SystemTime) -> Vec<u8> {
        let node = NodeId(if role == Role::Manager { 1 } else { 2 });
        let subject =
            Subject { cluster: ClusterId(1), node, role, name: "tool".into(), hosts: Vec::new() };
        issue(root, &subject, public_key, now, LEAF_VALIDITY, &mut rand::rng()).unwrap()
    }

    /// Starts a member whose clock is ahead. Returns its address, and the credentials of a client.
    fn member(ahead: Duration) -> (String, Credentials) {
        let now = SystemTime::now();
        let root = RootKey::generate(ClusterId(1), now);

        let credentials = |role| {
            let key = NodeKey::generate();
            Credentials::new(&key, &[leaf(&root, role, &key.public(), now)], &[root.cert_der()])
        };
        let (member, old) = (credentials(Role::Manager), credentials(Role::Client));

        let endpoint =
            Endpoint::bind(([127, 0, 0, 1], 0).into(), LiveTrust::new(member).unwrap()).unwrap();
        let addr = endpoint.local_addr().to_string();

        let respond = move |request| {
            let roots = vec![root.cert_der().to_vec().into()];
            let reply = match request {
                Request::Trust(CaRequest::Renew { request }) => {
                    let key = request_public_key(&request).unwrap();
                    let chain = vec![leaf(&root, Role::Client, &key, now + ahead).into()];
                    CaResponse::Certificate { chain, roots }
                }
                Request::Trust(CaRequest::Watch) => {
                    CaResponse::Roots { roots, issuing: root.digest(), renew_within_ms: 0 }
                }
                other => panic!("{other:?}"),
            };
            ServiceResult::Ok((Header::default(), Response::Trust(reply))).to_bytes()
        };

        tokio::spawn(async move {
            while let Some(AcceptedConnection::Client(connection)) = endpoint.accept().await {
                while let Some(mut stream) = connection.next_stream().await {
                    let request =
                        Request::from_bytes(stream.recv().await.unwrap().unwrap()).unwrap();
                    stream.send(respond(request)).await.unwrap();
                    stream.finish();
                    stream.stopped().await;
                }
            }
        });

        (addr, old)
    }

    /// Renews a certificate through a member whose clock is ahead. Returns whether the client uses
    /// the new certificate.
    async fn is_renewed(ahead: Duration) -> bool {
        let (addr, old) = member(ahead);
        let dir = tempfile::tempdir().unwrap();
        write_credentials(dir.path(), &old).unwrap();
        let renewed = renew_once(&[addr], dir.path()).await;
        let replaced = read_credentials_in(dir.path()).unwrap().chain != old.chain;
        assert_eq!(renewed.is_ok(), replaced, "{renewed:?}");
        replaced
    }

    #[tokio::test]
    async fn a_certificate_that_is_not_valid_yet_is_not_used() {
        assert!(is_renewed(Duration::ZERO).await);
        assert!(!is_renewed(Duration::from_secs(10 * 86_400)).await);
    }

    #[tokio::test]
    async fn the_pause_grows_while_only_the_renewal_fails() {
        let dir = tempfile::tempdir().unwrap();
        let (addr, credentials) = member(Duration::ZERO);
        let status = watch::Sender::new(RenewalStatus::of(&credentials, 0).unwrap());
        let endpoints = [addr];
        let remote = Arc::new(RemoteConnection::connect(&endpoints, credentials).await.unwrap());
        let dir = dir.path().join("missing");
        let mut schedule = RenewalSchedule::of(&remote.credentials()).unwrap();
        schedule.root_changed(SystemTime::now(), Duration::ZERO);
        let mut renewer = ClientRenewer {
            remote: Arc::downgrade(&remote),
            dir,
            status,
            schedule,
            backoff: Backoff::new(FIRST_PAUSE, MAX_PAUSE),
        };
        assert!(renewer.round().await && renewer.round().await);
        assert!((2 * FIRST_PAUSE..=4 * FIRST_PAUSE).contains(&renewer.backoff.next_pause()));
    }
}
