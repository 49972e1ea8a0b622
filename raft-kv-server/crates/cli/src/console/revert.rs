//! Reverts one object to its state before a revision, after showing a preview of the changed
//! fields.

use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use raft_kv::KeyRange;
use raft_kv::history::{DiffRequest, Moment};
use raft_kv::orchestration::{Object, ObjectKey, Orchestrator, SystemClock};
use raft_kv::serving::{OperatorChange, orchestrate};

use super::changes::parts;
use super::context::{Console, Fields, Shared};
use super::html::{TASKS, hidden, link, text};
use crate::commands::orchestration::rolled_back;
use crate::failure::Failure;

/// Returns the object as it would be after the revert, but with its current version.
async fn reverted(console: &Console, fields: &Fields) -> Result<Object, Failure> {
    let orchestrator = Orchestrator::new(console.client.clone(), SystemClock);
    let current =
        orchestrator.object(&ObjectKey::new(fields.text("kind"), fields.text("id"))).await?;
    let current = current.ok_or_else(|| Failure::not_found("the object was deleted"))?;
    rolled_back(&orchestrator, current, fields.revision("revision")?.saturating_sub(1)).await
}

pub async fn preview(console: Shared, fields: Fields) -> Response {
    console.page(TASKS, preview_content(&console, &fields).await)
}

async fn preview_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let Object { key, name, version, .. } = reverted(console, fields).await?;
    let revision = fields.revision("revision")?;
    let request = DiffRequest::new(Moment::Revision(version), Moment::Revision(revision - 1));
    let page = console.client.diff(request.range(KeyRange::key(key.stored_key()))).await?.body;

    Ok(html! {
        h1 { "Revert " (text(&key.kind)) " " (text(name)) }
        p { "This restores its spec, labels and references from before revision " (revision) ". No other object changes." }
        @for change in &page.changes { section.change { (parts(change)) } }
        form.bar method="post" action="revert" {
            (hidden("kind", &key.kind)) (hidden("id", &key.id)) (hidden("revision", revision)) (hidden("seen", version))
            button.danger { "Revert" }
        }
    })
}

pub async fn revert(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let result = async {
        let object = Object { version: form.revision("seen")?, ..reverted(&console, &form).await? };
        orchestrate(&console.client, OperatorChange::UpdateObject(object.into())).await?;
        Ok(link("service", &[("id", form.text("id"))]))
    };
    console.next_page(TASKS, result.await)
}
