//! The *Rollback points* page: any rollback in progress, a form for a new point, and the list of
//! points.

use axum::response::Response;
use bytes::Bytes;
use maud::{Markup, html};
use raft_kv::history::{NewPoint, RollbackPoint};
use raft_kv::monitoring::JobProgress;

use super::context::{Console, Fields, Shared};
use super::html::{POINTS, input, link, table, text, time};
use crate::bytes_arg::escape;
use crate::failure::Failure;

pub async fn page(console: Shared) -> Response {
    console.page(POINTS, content(&console).await)
}

pub async fn create(console: Shared, body: Bytes) -> Response {
    let form = Fields::parse(&body);
    let (name, comment) = (form.text("name"), form.text("comment"));

    match console.client.create_point(name, NewPoint::default().comment(comment)).await {
        Ok(_) => console.next_page(POINTS, Ok("points".to_owned())),
        Err(error) => console.error_page(POINTS, &error.into(), create_form(name, comment)),
    }
}

async fn content(console: &Console) -> Result<Markup, Failure> {
    let info = console.client.info().await?.body;
    let mut points = console.client.points().await?.body.points;
    points.sort_by_key(|point| -point.revision);

    let header = ["Name", "Revision", "Created", "By", "Comment", "Changes since"];
    Ok(html! {
        h1 { "Rollback points" }
        (create_form("", ""))
        #points data-live="2" {
            (job_notice(info.job.as_ref()))
            (table(header, points.iter().map(row), "There are no rollback points yet."))
        }
    })
}

fn create_form(name: &str, comment: &str) -> Markup {
    html! {
        form.bar action="points" method="post" {
            (input("Name", "name", name, "before-upgrade"))
            (input("Comment", "comment", comment, "optional"))
            button { "Create a point" }
        }
    }
}

fn row(point: &RollbackPoint) -> [Markup; 6] {
    // An undo point keeps only the keys below the prefix of its rollback.
    let prefix = escape(&point.prefix());
    let first_reverted = (point.revision + 1).to_string();
    let preview = link("rollback", &[("revision", &first_reverted), ("prefix", &prefix)]);
    let comment = if prefix.is_empty() {
        point.comment.clone()
    } else {
        format!("Covers only the prefix {prefix}")
    };

    let wrapped = |content: &str| html! { .wrap { (text(content)) } };
    [
        wrapped(&point.name),
        text(point.revision),
        time(point.created),
        wrapped(&point.author),
        wrapped(&comment),
        html! { a href=(preview) { "Preview the rollback" } },
    ]
}

/// Renders a notice with a progress bar if a job, such as a rollback, is running.
pub fn job_notice(job: Option<&JobProgress>) -> Markup {
    html! {
        @if let Some(job) = job {
            p.notice.unsettled {
                "The cluster is " (text(job)) ". "
                progress aria-label="Progress" max=[job.total]
                    value=[job.total.and(Some(job.done))] {}
            }
        }
    }
}
