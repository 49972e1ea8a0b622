//! A worker's certificate without an [`Agent`](crate::Agent), for programs that run the session
//! themselves. `raft-kv enroll` and `raft-kv cert renew` use these functions for workers.
//!
//! In this module, `managers` always lists client addresses as `HOST:PORT`, and `dir` contains
//! `cacert.pem`, `cert.pem` and `key.pem`.

use std::path::Path;
use std::time::SystemTime;

pub use raft_kv_pki::Credentials;
use raft_kv_pki::ext::{CredentialsExt, RenewalStatusExt};
use raft_kv_pki::read_credentials_in;
use raft_kv_pki::renewal_status::RENEWAL_ADVICE;
pub use raft_kv_pki::renewal_status::RenewalStatus;
use raft_kv_types::error::Error;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::enrollment::{self, check_role, join_token, manager_addrs};
use crate::renewer::{Renewer, Standing};

/// Requests a node's first certificate with a join token. The key is generated locally, and the
/// token is sent only to a manager that presents the root which the token pins.
///
/// # Errors
/// [`Error::Rejected`] if the token, the name or an address is invalid, and [`Error::NotDone`] if no
/// manager responds. After [`Error::Unknown`], one use of the token may have been consumed.
pub async fn enroll(token: &str, managers: &[String], name: &str) -> Result<Credentials, Error> {
    enrollment::enroll(&join_token(token)?, &manager_addrs(managers)?, name).await
}

/// Renews the certificate in `dir` once. This also works for an excluded worker that an operator
/// has readmitted.
///
/// # Errors
/// [`Error::Rejected`] if the certificate is invalid or no longer trusted, [`Error::NotDone`] if no
/// manager responds, and [`Error::Stopped`] if the files cannot be written. It is safe to repeat the
/// call after any error.
pub async fn renew_once(managers: &[String], dir: &Path) -> Result<RenewalStatus, Error> {
    let mut renewer = open(managers, dir)?;
    renewer.renew_once().await?;
    status_of(&renewer.subscribe().borrow())
}

/// Uses a worker's join token to replace the certificate in `dir`, for example if the worker no
/// longer recognizes the cluster's root. The worker keeps its ID.
///
/// # Errors
/// The errors of [`renew_once`], and [`Error::Rejected`] if the token is invalid.
pub async fn readmit_in(
    dir: &Path,
    token: &str,
    managers: &[String],
) -> Result<RenewalStatus, Error> {
    let mut renewer = open(managers, dir)?;
    renewer.rejoin(Some(&join_token(token)?)).await?;
    status_of(&renewer.subscribe().borrow())
}

/// Keeps a worker's certificate current until this value is dropped.
///
/// It also writes the client addresses that it learns to the file `managers`, one on each line.
#[derive(Debug)]
pub struct Renewal {
    _task: JoinSet<()>,
    standing: watch::Receiver<Standing>,
}

impl Renewal {
    /// Starts to renew the certificate in `dir`. Call this within a tokio runtime. Failures to reach
    /// a manager are retried, and reported by [`status`](Self::status).
    ///
    /// # Errors
    /// [`Error::Rejected`] if an address is invalid, or if the certificate is unreadable, has expired
    /// or does not belong to a worker.
    pub fn start(managers: &[String], dir: &Path) -> Result<Self, Error> {
        let renewer = open(managers, dir)?;
        let standing = renewer.subscribe();
        standing.borrow().credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;

        let mut task = JoinSet::new();
        #[expect(clippy::disallowed_methods, reason = "`changed` reports that the task is gone")]
        task.spawn(renewer.run_alone());
        Ok(Self { _task: task, standing })
    }

    /// Describes the current certificate and the last failure.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the certificate cannot be parsed.
    pub fn status(&self) -> Result<RenewalStatus, Error> {
        status_of(&self.standing.borrow())
    }

    /// Waits until the status may have changed. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the renewal task has panicked.
    pub async fn changed(&mut self) -> Result<(), Error> {
        let stopped = |_| Error::Stopped("the certificate renewal task has panicked".into());
        self.standing.changed().await.map_err(stopped)
    }
}

fn open(managers: &[String], dir: &Path) -> Result<Renewer, Error> {
    let credentials = read_credentials_in(dir)?;
    check_role(&credentials)?;
    Renewer::new(dir, credentials, manager_addrs(managers)?)
}

fn status_of(standing: &Standing) -> Result<RenewalStatus, Error> {
    let status = RenewalStatus::of(&standing.credentials, standing.renewed)?;
    Ok(RenewalStatus { failed: standing.failed.clone(), ..status })
}
