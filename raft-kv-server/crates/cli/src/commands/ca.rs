//! `ca`: shows the cluster's root certificates and starts their rotation. All decisions are made by
//! the cluster.

use bytes::Bytes;
use raft_kv::certificates::{CaStatus, NewRotation, RootDigest, read_custom_root};
use raft_kv::{Client, Credentials};
use serde::Serialize;

use super::ca_status::{RotationFollower, UnattendedNodes, status_json, status_text};
use super::compromise;
use crate::args::{CaArgs, CaCommand, ConnectArgs, RotateArgs};
use crate::connect::connect_for_long;
use crate::failure::Failure;
use crate::output::Output;

pub async fn run(args: &CaArgs, output: &mut Output) -> Result<(), Failure> {
    let connect = &args.connect;
    let client = connect_for_long(connect).await?;

    match &args.command {
        CaCommand::Rotate(args) => rotate(connect, client, args, output).await,
        CaCommand::Abort { detach } => {
            client.ca_abort().await?;
            RotationFollower::new(connect, client).run(!detach, output).await
        }
        CaCommand::Status { watch: true } => {
            RotationFollower::new(connect, client).run(true, output).await
        }
        CaCommand::Status { watch: false } => {
            let status = client.ca_status().await?;
            output.print(|| status_json(&status), || status_text(&status))
        }
        CaCommand::Show => {
            let status = client.ca_status().await?;
            output.print_data(|| roots_json(&status), || pem(&status.roots.concat()))
        }
    }
}

async fn rotate(
    connect: &ConnectArgs,
    client: Client,
    args: &RotateArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let custom_root = match args.ca_cert.as_deref() {
        Some(cert) => {
            Some(read_custom_root(cert, args.ca_key.as_deref(), args.cross_cert.as_deref())?)
        }
        None => None,
    };
    if let Some(purge) = compromise::purge_of(&args.compromise)? {
        return compromise::run(connect, client, args, (purge, custom_root), output).await;
    }

    let before = client.ca_status().await?;
    if !args.yes {
        let unattended = UnattendedNodes::find(connect, &client, &before).await?;
        if !unattended.is_empty() {
            let plan = CaJson::Plan { phase: "planned", unattended: &unattended };
            output.print(|| plan, || unattended.text(false))?;
            return Err(Failure::rejected("nothing was changed; add --yes to rotate the root"));
        }
    }

    client.ca_rotate(NewRotation::default().root(custom_root).deadline(args.deadline)).await?;
    RotationFollower::after(connect, client, &before).run(!args.detach, output).await?;

    if args.cross_cert.is_some() {
        output.advise(
            "nodes that were offline during this rotation must join or enroll again with a new \
             token, unless the cross certificate was issued by the old signing certificate",
        );
    }
    if before.backup_root.is_some() {
        let when = if args.detach { "when the rotation has settled" } else { "now" };
        output.advise(&format!(
            "create a new backup {when}: nodes with the new root don't trust a cluster that is \
             restored from an older backup"
        ));
    }
    Ok(())
}

#[derive(Serialize)]
#[serde(untagged)]
enum CaJson<'a> {
    Plan { phase: &'a str, unattended: &'a UnattendedNodes },
    Roots { trust_revision: u64, external: bool, roots: Vec<Self> },
    Root { digest: RootDigest, pem: String },
}

fn pem(roots: &[Bytes]) -> String {
    let roots = roots.iter().map(|root| root.to_vec()).collect();
    Credentials { roots, ..Credentials::default() }.to_pem().cacert
}

fn roots_json(status: &CaStatus) -> CaJson<'_> {
    let roots = status.roots.iter().zip(&status.digests);
    let roots = roots.map(|(root, &digest)| CaJson::Root { digest, pem: pem(root) }).collect();
    CaJson::Roots { trust_revision: status.trust_revision, external: status.external, roots }
}
