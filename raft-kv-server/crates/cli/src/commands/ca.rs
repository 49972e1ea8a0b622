//! `ca`: shows the cluster's root certificates and starts their rotation. All decisions are made by
//! the cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv::certificates::{
    CLUSTER_TOKEN_ID, CaStatus, NewRotation, RootDigest, read_custom_root,
};
use raft_kv::{Client, Credentials};
use serde::Serialize;

use super::ca_status::{
    Follow, RotationFollower, RotationKind, UnattendedNodes, first_names, nodes_left_behind,
    status_json, status_text,
};
use super::compromise;
use crate::args::{CaArgs, CaCommand, ConnectArgs, RotateArgs};
use crate::connect::connect_for_long;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::text::count;
use crate::terminal_text::escape_hidden;

pub async fn run(args: &CaArgs, output: &mut Output) -> Result<(), Failure> {
    let connect = &args.connect;
    let client = connect_for_long(connect).await?;

    match &args.command {
        CaCommand::Rotate(args) => rotate(connect, client, args, output).await,
        CaCommand::Abort { detach } => {
            client.abort_ca_rotation().await?;
            let follow = Follow::unless_detached(*detach);
            RotationFollower::new(connect, client).run(follow, output).await.map(drop)
        }
        CaCommand::Status { watch: true } => RotationFollower::new(connect, client)
            .run(Follow::UntilFinished, output)
            .await
            .map(drop),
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
    let unattended = UnattendedNodes::find(connect, &client, &before).await?;
    if !args.yes && !unattended.is_empty() {
        let plan = CaJson::Plan { phase: "planned", unattended: &unattended };
        output.print(|| plan, || unattended.text(RotationKind::Planned))?;
        return Err(Failure::rejected("nothing was changed; add --yes to rotate the root"));
    }
    let join_tokens =
        client.tokens().await?.iter().filter(|(id, _)| id != CLUSTER_TOKEN_ID).count();

    // An explicit deadline gives the operator time to renew certificates manually. With a
    // cross-signed certificate, a node that misses the rotation may have to enroll again, so it
    // also gets the full time.
    let waits_for_all = args.deadline.is_some() || args.cross_cert.is_some();
    let skipped = if waits_for_all { BTreeSet::new() } else { unattended.ids() };

    client.rotate_ca(NewRotation::default().root(custom_root).deadline(args.deadline)).await?;
    let follower = RotationFollower::after(connect, client, &before).without_waiting_for(skipped);
    let after = follower.run(Follow::unless_detached(args.detach), output).await?;

    let steps = remaining_steps(args, &after, join_tokens);
    output.advise(&match &steps[..] {
        [] => "Nothing is left to do.".to_owned(),
        steps => format!("Left to do:\n- {}", steps.join("\n- ")),
    });
    Ok(())
}

/// Lists what the operator still has to do, given the status `after` the rotation.
fn remaining_steps(args: &RotateArgs, after: &CaStatus, join_tokens: usize) -> Vec<String> {
    let mut steps = Vec::new();

    let left_behind = nodes_left_behind(after);
    if after.rotation.is_some() {
        steps.push("Wait for the rotation with `raft-kv ca status --watch`.".to_owned());
    } else if !left_behind.is_empty() {
        steps.push(format!(
            "These nodes need a new certificate before their old one expires: {}. Start them, or \
             run `raft-kv cert renew` for them.",
            escape_hidden(&first_names(&left_behind))
        ));
    }
    if args.cross_cert.is_some() {
        steps.push(
            "Let nodes that were offline join or enroll again with a new token, unless the cross \
             certificate was issued by the old signing certificate."
                .to_owned(),
        );
    }
    if join_tokens > 0 {
        steps.push(format!(
            "Replace {}, which identified the old root; see `raft-kv token ls` and `raft-kv token \
             rotate`.",
            count(join_tokens as u64, "join token")
        ));
    }
    if after.backup_root.is_some() {
        steps.push(
            "Create a new backup unless an archiver is running, because nodes with the new root do \
             not trust a cluster that is restored from an older backup."
                .to_owned(),
        );
    }
    steps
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
