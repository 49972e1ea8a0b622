//! `cert renew` replaces the certificate files of a client or worker, either once or continuously,
//! and can run a command that makes the program reload them.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use raft_kv::certificates::{RenewalStatus, read_credentials_in, readmit_in, renew_once};
use raft_kv::{Client, Error, Rejection, Role};
use raft_kv_worker::certificate as worker;

use crate::args::{ConnectArgs, RenewArgs};
use crate::connect::renewal_target;
use crate::failure::{Failure, Kind};
use crate::installed::reject_root_in;
use crate::output::Output;
use crate::output::text::date;
use crate::secret::JOIN_TOKEN;

/// The number of consecutive rejections after which renewal gives up. A single rejection can come
/// from a member that has not applied a change yet.
const MAX_REJECTIONS: u32 = 6;

pub(super) async fn renew(
    connection: &ConnectArgs,
    args: &RenewArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let (endpoints, dir) = renewal_target(connection)?;
    reject_root_in(&dir)?;
    let token = JOIN_TOKEN.read(args.token_file.as_deref())?;
    let token = token.as_deref().map(String::as_str);

    let role = read_credentials_in(&dir)?.identity()?.role;
    if args.revoke_old && role == Role::Worker {
        return Err(Failure::usage(
            "--revoke-old is only for clients, because every renewal retires a worker's previous \
             certificate; omit the option",
        ));
    }

    if !args.watch {
        let renewed = renew_now(role, &endpoints, &dir, token).await?;
        output.print(|| &renewed, || renewals_text(&renewed))?;
        return finish_renewal(args, &endpoints, &dir, output).await;
    }

    let reloader = Reloader { command: args.exec.as_deref(), previous: None };
    if token.is_some() {
        renew_now(role, &endpoints, &dir, token).await?;
        reloader.reload().await;
    }

    output.never_wait();
    match role {
        Role::Worker => watch_as_worker(&endpoints, &dir, reloader, output).await,
        Role::Manager | Role::Client => watch_as_client(&endpoints, &dir, reloader, output).await,
    }
}

/// Renews the certificate once. The `token` is used only if the certificate is no longer trusted.
async fn renew_now(
    role: Role,
    endpoints: &[String],
    dir: &Path,
    token: Option<&str>,
) -> Result<RenewalStatus, Error> {
    let renewed = match role {
        Role::Worker => worker::renew_once(endpoints, dir).await,
        Role::Manager | Role::Client => renew_once(endpoints, dir).await,
    };
    let (Err(Error::Rejected(_)), Some(token)) = (&renewed, token) else { return renewed };

    match role {
        Role::Worker => worker::readmit_in(dir, token, endpoints).await,
        Role::Manager | Role::Client => readmit_in(dir, token, endpoints).await,
    }
}

/// Carries out `--exec` and `--revoke-old` after a single renewal. The program is reloaded first, so
/// that it does not lose its access in between.
async fn finish_renewal(
    args: &RenewArgs,
    endpoints: &[String],
    dir: &Path,
    output: &mut Output,
) -> Result<(), Failure> {
    if let Some(command) = &args.exec
        && let Err(why) = run_shell(command).await
    {
        let consequence = if args.revoke_old { ", so nothing was revoked" } else { "" };
        let message = format!(
            "the certificate was renewed, but the --exec command failed ({why}){consequence}; \
             correct it and renew again"
        );
        return Err(Failure::new(Kind::Incomplete, message));
    }

    if args.revoke_old {
        revoke_earlier(endpoints, dir).await.map_err(|error| {
            let message = format!(
                "the certificate was renewed, but the earlier ones may not be revoked: {error}"
            );
            Failure::new(Kind::Incomplete, message)
        })?;
        output.advise("all earlier certificates of this client are revoked");
    }
    Ok(())
}

async fn revoke_earlier(endpoints: &[String], dir: &Path) -> Result<(), Error> {
    let client = Client::connect(endpoints, read_credentials_in(dir)?).await?;
    client.revoke_earlier_certificates().await.map(drop)
}

async fn watch_as_client(
    endpoints: &[String],
    dir: &Path,
    mut reloader: Reloader<'_>,
    output: &mut Output,
) -> Result<(), Failure> {
    let client = Client::connect_renewing(endpoints, dir).await?;
    let mut renewals = client.renewals().expect("a renewing client reports its renewals");
    loop {
        let status = renewals.borrow_and_update().clone();
        report(&status, output)?;
        reloader.follow(&status).await;
        if renewals.changed().await.is_err() {
            return Err(Failure::new(Kind::Stopped, "the renewal of the certificate has stopped"));
        }
    }
}

async fn watch_as_worker(
    endpoints: &[String],
    dir: &Path,
    mut reloader: Reloader<'_>,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut renewal = worker::Renewal::start(endpoints, dir)?;
    loop {
        let status = renewal.status()?;
        report(&status, output)?;
        reloader.follow(&status).await;
        while renewal.status()? == status {
            renewal.changed().await?;
        }
    }
}

/// Runs the command of `--exec` during a continuous renewal.
struct Reloader<'a> {
    command: Option<&'a str>,
    /// The previous status; `None` before the first.
    previous: Option<RenewalStatus>,
}

impl Reloader<'_> {
    /// Runs the command if the files have a new certificate, or have lost a root. A program must not
    /// go on trusting that root, whose key may have been stolen. An added root needs no reload,
    /// because a new certificate follows it.
    async fn follow(&mut self, status: &RenewalStatus) {
        let is_outdated = match self.previous.replace(status.clone()) {
            Some(before) => status.renewed > before.renewed || status.roots < before.roots,
            None => status.renewed > 0,
        };
        if is_outdated {
            self.reload().await;
        }
    }

    /// Runs the command. A failure must not stop the renewals, so it is only logged.
    async fn reload(&self) {
        if let Some(command) = self.command
            && let Err(why) = run_shell(command).await
        {
            tracing::error!(
                "the --exec command failed ({why}), so the program may still use its old \
                 certificate; reload or restart the program"
            );
        }
    }
}

/// Runs a command with `sh`, and waits for it to exit. Its output goes to standard error, so that
/// standard output contains only the renewals.
async fn run_shell(command: &str) -> Result<(), String> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(io::stderr());

    match tokio::task::spawn_blocking(move || shell.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(status.to_string()),
        Ok(Err(error)) => Err(format!("cannot start sh: {error}")),
        Err(panic) => Err(panic.to_string()),
    }
}

/// Prints the status of a continuous renewal, or returns its error if retrying will not help.
fn report(status: &RenewalStatus, output: &mut Output) -> Result<(), Failure> {
    let Some((error, times)) = &status.failed else {
        return output.print(|| status, || renewals_text(status));
    };
    let is_permanent = match error {
        // An excluded worker is waiting for an operator, and anyone on the network can make a
        // handshake fail.
        Error::Rejected(Rejection::WorkerExcluded | Rejection::HandshakeFailed { .. }) => false,
        Error::Rejected(_) => *times >= MAX_REJECTIONS,
        Error::Stopped(_) => true,
        // The library logs these failures and retries.
        _ => false,
    };
    if is_permanent { Err(error.clone().into()) } else { Ok(()) }
}

fn renewals_text(renewals: &RenewalStatus) -> String {
    let root = renewals.root.map_or("unknown".into(), |root| root.to_string());
    let until = date(renewals.expires);
    let trusted = if renewals.roots > 1 {
        format!(", {} trusted roots", renewals.roots)
    } else {
        String::new()
    };
    format!("certificate valid until {until}, root {root}{trusted}\n")
}
