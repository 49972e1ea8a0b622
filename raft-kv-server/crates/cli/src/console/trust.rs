//! The *Trust* page: the root certificate and its rotation, the nodes, and the join tokens. It
//! shows no secrets.

use axum::response::Response;
use maud::{Markup, html};
use raft_kv::certificates::TokenRecord;

use super::context::{Console, Shared};
use super::html::{TRUST, facts, status, table, text, time};
use crate::commands::node::{NodeList, NodeView, role_text};
use crate::failure::Failure;
use crate::output::text::{date, short_digest};

/// The maximum number of nodes that are listed.
const MAX_NODES: usize = 200;

pub async fn page(console: Shared) -> Response {
    console.page(TRUST, content(&console).await)
}

async fn content(console: &Console) -> Result<Markup, Failure> {
    let list = NodeList::load(&console.client).await?;
    let tokens = console.client.tokens().await?;
    let ca = &list.status;

    let mut nodes: Vec<_> = list.nodes.iter().collect();
    // Nodes that need attention come first.
    nodes.sort_by_cached_key(|node| list.state(node) == "valid");

    let node_row = |node: &&NodeView| {
        [
            text(node.name()),
            text(role_text(node.role(), &node.record.issued_for)),
            status(&list.state(node)),
            time(node.record.expires),
            text(short_digest(&node.record.issuer)),
            text(node.id()),
        ]
    };
    let token_row = |(id, token): &(String, TokenRecord)| {
        let uses = token.uses.map_or("any".to_owned(), |uses| uses.to_string());
        [
            text(id),
            text(role_text(token.role, &token.issued_for)),
            time(token.expires),
            text(uses),
            text(&token.label),
        ]
    };

    let ready = nodes.len().saturating_sub(ca.pending.len());
    Ok(html! {
        h1 { "Trust" }
        #trust data-live="2" {
            (facts([
                ("Active root", ca.digests.first().map(short_digest).unwrap_or_default()),
                ("CA valid until", date(ca.expires)),
                ("Nodes", nodes.len().to_string()),
                ("Rotation", ca.rotation.as_ref().map_or("none", |rotation| rotation.phase.as_str()).into()),
            ]))
            @if let Some(rotation) = &ca.rotation {
                .notice.unsettled {
                    p {
                        @if rotation.aborting { "The rotation is being aborted. " }
                        @else { "The root is being replaced by " (short_digest(&rotation.target)) ". " }
                        (ready) " of " (nodes.len()) " nodes are ready."
                        @if ca.is_blocked() { " It is blocked, because too few members are ready." }
                    }
                    progress aria-label="Nodes that are ready" max=(nodes.len()) value=(ready) {}
                }
            }
            h2 { "Nodes" }
            (table(["Name", "Role", "Status", "Certificate ends", "Root", "ID"], nodes.iter().take(MAX_NODES).map(node_row), ""))
            @if nodes.len() > MAX_NODES { p.dim { "and " (nodes.len() - MAX_NODES) " more" } }
            h2 { "Join tokens" }
            (table(["ID", "Role", "Ends", "Uses left", "Label"], tokens.iter().map(token_row), "No join tokens."))
        }
    })
}
