//! The task that keeps a worker's certificate, roots and list of managers current, and that
//! requests readmission if the worker is refused. Within an agent, it shares the session's
//! connection. Without an agent, it opens its own connection.
//!
//! Everything is written to disk before it is used, so a restart never goes back to an older
//! certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_kv_grpc::raftkv::certificate_service_client::CertificateServiceClient;
use raft_kv_grpc::raftkv::{RenewCertificateRequest, WatchTrustRequest, WatchTrustResponse};
use raft_kv_grpc::worker_client::Link;
use raft_kv_pki::certificate_response::ensure_same_node;
use raft_kv_pki::endpoints::with_resolved;
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::renewal::{on_disk, store, stored_next_key};
use raft_kv_pki::renewal_schedule::RenewalSchedule;
use raft_kv_pki::renewal_status::RENEWAL_ADVICE;
use raft_kv_pki::tls::{direct_root_of, manager_tls_config};
use raft_kv_pki::{
    Credentials, JoinToken, NodeKey, read_credentials_in, replace_credentials, update_credentials,
    write_private,
};
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, Rejection, Unknown};
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::enrollment::{
    Service, call_any, check_role, connect_any, enroll, error_of, issued_for, join_token, readmit,
};

/// The file in the certificate's directory that lists the managers' addresses, one per line.
const MANAGERS_FILE: &str = "managers";
/// The file into which an operator writes a join token, to let a refused worker enroll again.
const TOKEN_FILE: &str = "reenroll-token";
/// The first pause after a failure. It doubles up to [`MAX_PAUSE`], with random jitter.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The renewer's current state.
#[derive(Clone, Debug)]
pub struct Standing {
    /// The credentials that are stored on disk.
    pub credentials: Credentials,
    /// The client addresses that the worker has learned.
    pub managers: Vec<String>,
    /// The number of new certificates since the task started.
    pub renewed: u64,
    /// The last error and the number of consecutive failures; `None` after a success.
    pub failed: Option<(Error, u32)>,
}

impl Standing {
    /// The standing of a worker that has just read `credentials` from `dir`.
    fn stored(dir: &Path, credentials: Credentials) -> Self {
        let path = dir.join(MANAGERS_FILE);
        // Continue without the file, because the configured managers may still work.
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "the list of managers can't be read");
            }
            String::new()
        });

        let managers = text.split_whitespace().map(str::to_owned).collect();
        Self { credentials, managers, renewed: 0, failed: None }
    }
}

/// See the module documentation.
pub struct Renewer {
    dir: PathBuf,
    /// The managers in the worker's settings.
    given: Vec<String>,
    /// The pauses after consecutive failures.
    backoff: Backoff,
    /// The connection of the agent's session; `None` without an agent.
    link: Option<watch::Receiver<Link>>,
    standing: watch::Sender<Standing>,
    schedule: RenewalSchedule,
}

/// Waits until the session's connection changes, and returns its new state. Without a session, it
/// waits forever.
async fn next_link(link: &mut Option<watch::Receiver<Link>>) -> Link {
    if let Some(link) = link
        && link.changed().await.is_ok()
    {
        return link.borrow().clone();
    }
    std::future::pending().await
}

/// Whether an error may mean that the worker needs to be readmitted.
///
/// A worker that has missed the replacement of a stolen root can verify a manager only on the
/// enrollment service. A manager's rejection of the worker looks like a lost connection, because in
/// TLS 1.3 the client's handshake completes first.
fn may_be_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::Rejected(Rejection::HandshakeFailed { .. })
            | Error::Unknown(Unknown::ConnectionLost)
    )
}

/// Requests a certificate for `key` over a connection that presents the current certificate.
async fn request_renewal(channel: Channel, key: &NodeKey) -> Result<Credentials, Error> {
    let request = RenewCertificateRequest { request: key.request().into() };
    let call = async {
        let response = CertificateServiceClient::new(channel).renew_certificate(request).await?;
        Ok(response.into_inner().certificate)
    };
    issued_for(key, call).await
}

impl Renewer {
    /// Creates the renewer of a worker that has just read `credentials` from `dir`.
    pub fn new(dir: &Path, credentials: Credentials, given: Vec<String>) -> Result<Self, Error> {
        Ok(Self {
            dir: dir.to_owned(),
            given,
            backoff: Backoff::new(FIRST_PAUSE, MAX_PAUSE),
            link: None,
            schedule: RenewalSchedule::of(&credentials)?,
            standing: watch::Sender::new(Standing::stored(dir, credentials)),
        })
    }

    pub fn subscribe(&self) -> watch::Receiver<Standing> {
        self.standing.subscribe()
    }

    /// Runs on the connection of an agent's `session`, until the agent is dropped. `name` is used
    /// if the worker has to enroll again.
    pub async fn run_with_session(mut self, mut session: watch::Receiver<Link>, name: String) {
        loop {
            let link = session.borrow_and_update().clone();
            self.link = Some(session.clone());
            let is_open = matches!(link, Link::Open(_));
            let result = match link {
                Link::Open(channel) => self.follow(channel).await,
                Link::Refused => self.recover(&name).await,
                Link::Missing => Ok(()),
            };

            if let Err(error) = result {
                self.pause_after(error).await;
                if is_open {
                    continue;
                }
            }
            if session.changed().await.is_err() {
                return;
            }
        }
    }

    /// Runs on its own connections, until the task is aborted.
    pub async fn run_alone(mut self) {
        loop {
            let mut result = match self.connect().await {
                Ok(channel) => self.follow(channel).await,
                Err(error) => Err(error),
            };

            // A single lost connection usually means that a manager has stopped.
            let has_failed_before = self.standing.borrow().failed.is_some();
            if has_failed_before && result.as_ref().is_err_and(may_be_refusal) {
                result = self.rejoin(None).await;
            }
            if let Err(error) = result {
                self.pause_after(error).await;
            }
        }
    }

    /// Renews the certificate now, on a separate connection.
    pub async fn renew_once(&mut self) -> Result<(), Error> {
        let (endpoints, service) = (self.endpoints(), Service::Certificates);
        // Both calls are safe to repeat.
        let may_move_on = |error: &Error| !matches!(error, Error::Rejected(_));

        let tls = self.tls_config()?;
        let key = stored_next_key(&self.dir, &self.credentials()).await?;
        let renew = |channel| request_renewal(channel, &key);
        match call_any(&endpoints, &tls, service, renew, may_move_on).await {
            Err(error) if may_be_refusal(&error) => self.rejoin(None).await?,
            renewed => self.replace(renewed?, key).await?,
        }

        // The cluster retires the old key once it has seen the new certificate in use.
        let present = |channel| async {
            let mut manager = CertificateServiceClient::new(channel);
            manager.watch_trust(WatchTrustRequest::default()).await.map(drop).map_err(error_of)
        };
        call_any(&endpoints, &self.tls_config()?, service, present, may_move_on).await
    }

    /// Connects to a manager with the newest certificate in the files.
    async fn connect(&mut self) -> Result<Channel, Error> {
        self.load_replaced_files()?;
        let tls = self.tls_config()?;
        let (_, channel) = connect_any(&self.endpoints(), &tls, Service::Certificates).await?;
        Ok(channel)
    }

    fn tls_config(&self) -> Result<Arc<ClientConfig>, Rejection> {
        let credentials = self.credentials();
        credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;
        manager_tls_config(&credentials)
    }

    /// Reports a failure, and waits with exponential backoff. A new session ends the wait.
    async fn pause_after(&mut self, error: Error) {
        let failures = self.standing.borrow().failed.as_ref().map_or(0, |(_, times)| *times);
        // Do not warn about a single failure. It usually means that a manager has stopped, which
        // the session handles.
        let is_refused =
            self.link.as_ref().is_some_and(|link| matches!(*link.borrow(), Link::Refused));
        if failures > 0 && is_refused && matches!(error, Error::Rejected(_)) {
            let file = self.dir.join(TOKEN_FILE);
            tracing::warn!(
                %error,
                "this worker has no session. If the managers were restored from a backup that is \
                 older than this worker or its root, write a new join token into {}",
                file.display()
            );
        } else if failures > 0 {
            tracing::warn!(%error, "failed to keep the certificate up to date; retrying");
        }
        self.standing.send_modify(|standing| standing.failed = Some((error, failures + 1)));

        if failures == 0 {
            self.backoff.reset();
        }
        let pause = self.backoff.next_pause();
        let mut link = self.link.clone();
        let connected = async { while !matches!(next_link(&mut link).await, Link::Open(_)) {} };
        tokio::select! {
            () = sleep(pause) => {}
            () = connected => {}
        }
    }

    fn credentials(&self) -> Credentials {
        self.standing.borrow().credentials.clone()
    }

    fn endpoints(&self) -> Vec<String> {
        [&self.standing.borrow().managers[..], &self.given].concat()
    }

    /// Follows the manager's announcements, and renews the certificate when it is due. Returns when
    /// the link has changed, or is about to change because the certificate was replaced.
    async fn follow(&mut self, channel: Channel) -> Result<(), Error> {
        let mut manager = CertificateServiceClient::new(channel.clone());
        // Renew before opening the watch, because a manager that is full can refuse the watch.
        if self.schedule.wait(SystemTime::now()).is_none() {
            return self.renew(channel).await;
        }

        let mut link = self.link.clone();

        let request = WatchTrustRequest { endpoints: with_resolved(self.endpoints()).await };
        let mut changes = tokio::select! {
            opened = manager.watch_trust(request) => opened.map_err(error_of)?.into_inner(),
            _ = next_link(&mut link) => return Ok(()),
        };

        while let Some(wait) = self.schedule.wait(SystemTime::now()) {
            tokio::select! {
                message = changes.message() => {
                    let trust = message.map_err(error_of)?;
                    self.learn(trust.ok_or(Error::Unknown(Unknown::ConnectionLost))?).await?;
                }
                () = sleep(wait) => {}
                _ = next_link(&mut link) => return Ok(()),
            }

            // The backoff must keep growing while only the renewal fails.
            if self.schedule.wait(SystemTime::now()).is_some() {
                self.standing.send_if_modified(|standing| standing.failed.take().is_some());
            }
        }
        self.renew(channel).await
    }

    /// Stores and uses the announced managers and roots. If certificates are now issued by a
    /// different root than this worker's certificate was, brings the renewal forward.
    async fn learn(&mut self, trust: WatchTrustResponse) -> Result<(), Error> {
        let WatchTrustResponse { roots, issuing, managers, renew_within_ms } = trust;
        if !managers.is_empty() && managers != self.standing.borrow().managers {
            let (path, text) = (self.dir.join(MANAGERS_FILE), managers.join("\n") + "\n");
            on_disk(move || write_private(&path, text.as_bytes())).await?;
            self.standing.send_modify(|standing| standing.managers = managers);
        }

        let old = self.credentials();
        if direct_root_of(&old)?.is_none_or(|root| root.0[..] != issuing) {
            let within = Duration::from_millis(renew_within_ms.into());
            self.schedule.root_changed(SystemTime::now(), within);
            // The new certificate comes with the roots.
            return Ok(());
        }

        let roots = Vec::from_iter(roots.iter().map(|root| root.to_vec()));
        if !roots.is_empty() && roots != old.roots {
            let (dir, new) = (self.dir.clone(), Credentials { roots, ..old.clone() });
            let stored = on_disk(move || update_credentials(&dir, &old, new)).await?;
            self.switch_to(stored)?;
        }
        Ok(())
    }

    async fn renew(&mut self, channel: Channel) -> Result<(), Error> {
        if self.load_replaced_files()? {
            return Ok(());
        }

        let key = stored_next_key(&self.dir, &self.credentials()).await?;
        let new = request_renewal(channel, &key).await?;
        self.replace(new, key).await?;
        tracing::info!("renewed this worker's certificate");
        Ok(())
    }

    /// Tries each way in which an operator can give a refused agent a new certificate.
    async fn recover(&mut self, name: &str) -> Result<(), Error> {
        if self.load_replaced_files()? {
            return Ok(());
        }
        if self.dir.join(TOKEN_FILE).exists() {
            return self.enroll_again(name).await;
        }
        self.rejoin(None).await
    }

    /// Gets a new certificate if an operator has readmitted this worker. Otherwise, the error
    /// explains why the worker is refused.
    pub async fn rejoin(&mut self, token: Option<&JoinToken>) -> Result<(), Error> {
        let old = self.credentials();
        let key = stored_next_key(&self.dir, &old).await?;
        let new = readmit(&old, &key, token, &self.endpoints()).await?;
        self.replace(new, key).await?;
        tracing::info!("this worker was readmitted");
        Ok(())
    }

    /// Enrolls as a new node of the cluster whose root the operator's token pins. This is the only
    /// way in which a worker may trust a root again after retiring it.
    async fn enroll_again(&mut self, name: &str) -> Result<(), Error> {
        let file = self.dir.join(TOKEN_FILE);
        let unusable = |error| Rejection::invalid("token", format!("{}: {error}", file.display()));
        let token = join_token(&std::fs::read_to_string(&file).map_err(unusable)?)?;

        let new = enroll(&token, &self.endpoints(), name).await?;
        check_role(&new)?;
        let (dir, stored) = (self.dir.clone(), new.clone());
        on_disk(move || replace_credentials(&dir, &stored)).await?;
        self.switch_to(new)?;
        tracing::info!("this worker has enrolled again");

        // Remove the token, so that it cannot undo a later removal or exclusion.
        Ok(std::fs::remove_file(&file).map_err(unusable)?)
    }

    /// Stores and uses a certificate that was issued for `key`.
    async fn replace(&mut self, new: Credentials, key: NodeKey) -> Result<(), Error> {
        let old = self.credentials();
        let new = ensure_same_node(&old, new)?;
        new.check_date(SystemTime::now(), "check the clocks of this worker and its manager")?;

        let stored = store(&self.dir, &old, new, key).await?;
        self.switch_to(stored)
    }

    /// Switches to the certificate on disk if an operator has placed another certificate for this
    /// worker there. Returns whether it switched.
    fn load_replaced_files(&mut self) -> Result<bool, Error> {
        let old = self.credentials();
        let stored = read_credentials_in(&self.dir).ok().filter(|new| new.chain != old.chain);
        match stored.and_then(|new| ensure_same_node(&old, new).ok()) {
            Some(new) => self.switch_to(new).map(|()| true),
            None => Ok(false),
        }
    }

    fn switch_to(&mut self, new: Credentials) -> Result<(), Error> {
        let is_renewed = new.chain != self.standing.borrow().credentials.chain;
        if is_renewed {
            self.schedule = RenewalSchedule::of(&new)?.received_at(SystemTime::now());
        }
        self.standing.send_modify(|standing| {
            standing.credentials = new;
            standing.renewed += u64::from(is_renewed);
            standing.failed = None;
        });
        Ok(())
    }
}
