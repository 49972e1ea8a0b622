//! The page *Rollback points*.

use axum::response::Response;
use maud::{Markup, html};
use raft_kv::history::RollbackPoint;

use super::context::{Console, Shared};
use super::html::{POINTS, link, table, text, time};
use crate::failure::Failure;

pub async fn page(console: Shared) -> Response {
    console.page(POINTS, content(&console).await)
}

async fn content(console: &Console) -> Result<Markup, Failure> {
    let mut points = console.client.points().await?.1.points;
    points.sort_by_key(|point| -point.revision);
    let row = |point: &RollbackPoint| {
        let preview = link("rollback", &[("revision", &(point.revision + 1).to_string())]);
        [
            text(&point.name),
            text(point.revision),
            time(point.created),
            text(&point.author),
            text(&point.comment),
            html! { a href=(preview) { "Preview the rollback" } },
        ]
    };
    let none = "There are none. `raft-kv rollback point create NAME` creates one.";
    Ok(html! {
        h1 { "Rollback points" }
        #points data-live="5" { (table(["Name", "Revision", "Created", "By", "Comment", "Changes since"], points.iter().map(row), none)) }
    })
}
