//! The frame around all pages, and the elements that several pages use. maud escapes all text.

use std::time::SystemTime;

use axum::response::{Html, IntoResponse, Redirect, Response};
use http::StatusCode;
use maud::{DOCTYPE, Markup, html};

use super::context::Console;
use crate::bytes_arg::escape;
use crate::failure::{Failure, Kind};
use crate::output::text::{Tone, relative_time, timestamp, tone};
use crate::terminal_text::escape_hidden;

/// An entry in the navigation bar.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Section {
    path: &'static str,
    title: &'static str,
}

pub const CLUSTER: Section = Section { path: "cluster", title: "Cluster" };
pub const KEYS: Section = Section { path: "keys", title: "Keys" };
pub const HISTORY: Section = Section { path: "history", title: "History" };
pub const POINTS: Section = Section { path: "points", title: "Rollback points" };
pub const TASKS: Section = Section { path: "tasks", title: "Tasks and state" };
pub const TRUST: Section = Section { path: "trust", title: "Trust" };
pub const PERFORMANCE: Section = Section { path: "performance", title: "Performance" };

/// Returns the URL of a page, omitting empty parameters.
pub fn link(page: &str, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    match form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish() {
        query if query.is_empty() => page.to_owned(),
        query => format!("{page}?{query}"),
    }
}

pub fn key_link(key: &[u8]) -> Markup {
    let key = escape(key);
    html! { a.key href=(link("key", &[("key", &key)])) { (key) } }
}

impl Console {
    /// Renders a page that shows either its content or the error. If the error may be temporary,
    /// `console.js` reloads the page.
    pub fn page(&self, section: Section, content: Result<Markup, Failure>) -> Response {
        match content {
            Ok(content) => self.frame(section, content).into_response(),
            Err(failure) => {
                let can_recover =
                    matches!(failure.kind, Kind::NotDone | Kind::Unknown | Kind::Stopped);
                self.error_page(
                    section,
                    &failure,
                    html! { @if can_recover { div #retry data-live="2" {} } },
                )
            }
        }
    }

    /// Like [`page`](Self::page), but shows `form` below an input error, so that the user can
    /// correct the input.
    pub fn page_with_form(
        &self,
        section: Section,
        form: Markup,
        content: Result<Markup, Failure>,
    ) -> Response {
        match content {
            Err(failure) if matches!(failure.kind, Kind::Usage | Kind::Rejected) => {
                self.error_page(section, &failure, form)
            }
            content => self.page(section, content),
        }
    }

    /// Responds to a submitted form with a redirect to the next page, or with the error.
    pub fn next_page(&self, section: Section, address: Result<String, Failure>) -> Response {
        match address {
            Ok(address) => Redirect::to(&address).into_response(),
            Err(failure) => self.error_page(
                section,
                &failure,
                html! { p { a href=(section.path) { "Back to " (section.title) } } },
            ),
        }
    }

    pub fn error_page(&self, section: Section, failure: &Failure, rest: Markup) -> Response {
        let code = match failure.kind {
            Kind::NotFound => StatusCode::NOT_FOUND,
            Kind::Usage | Kind::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (code, self.frame(section, html! { (error(failure)) (rest) })).into_response()
    }

    fn frame(&self, current: Section, content: Markup) -> Html<String> {
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (current.title) " · raft-kv" }
                    link rel="icon" href="data:,";
                    link rel="stylesheet" href="console.css";
                    script src="console.js" defer {}
                }
                body {
                    a.skip href="#content" { "Skip to the content" }
                    header {
                        strong { "raft-kv" }
                        nav {
                            @for section in [CLUSTER, TASKS, KEYS, HISTORY, POINTS, TRUST, PERFORMANCE] {
                                a href=(section.path) aria-current=[(section == current).then_some("page")] { (section.title) }
                            }
                        }
                        @if self.read_only { span.status { "read-only" } }
                    }
                    p #outdated .notice.bad role="alert" hidden {}
                    main #content tabindex="-1" { (content) }
                }
            }
        };
        Html(page.into_string())
    }
}

pub fn error(failure: &Failure) -> Markup {
    html! { p.notice.bad.error role="alert" { (escape_hidden(&failure.to_string())) } }
}

/// Renders a status in the same color as the command line uses.
pub fn status(text: &str) -> Markup {
    let class = match tone(text) {
        Some(Tone::Bad) => "bad",
        Some(Tone::Unsettled) => "unsettled",
        Some(Tone::Good) => "good",
        None => "",
    };
    html! { span class={ "status " (class) } { (text) } }
}

/// Renders the time until or since `at`, with the exact time as a tooltip.
pub fn time(at: impl Into<Option<SystemTime>> + Copy) -> Markup {
    html! { time title=(timestamp(at)) { (relative_time(at, SystemTime::now())) } }
}

/// Renders a row of labeled key figures.
pub fn facts<'a>(facts: impl IntoIterator<Item = (&'a str, String)>) -> Markup {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
}

/// Renders a table that scrolls sideways on a narrow screen, or the text `empty` if there are no
/// rows.
pub fn table<const COLUMNS: usize>(
    header: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [Markup; COLUMNS]>,
    empty: &str,
) -> Markup {
    let rows: Vec<_> = rows.into_iter().collect();
    html! {
        @if rows.is_empty() {
            p.dim { (empty) }
        } @else {
            .scroll { table {
                thead { tr { @for name in header { th scope="col" { (name) } } } }
                tbody { @for row in rows { tr { @for cell in row { td { (cell) } } } } }
            } }
        }
    }
}

/// Renders text, with invisible characters replaced by escape sequences.
pub fn text(text: impl ToString) -> Markup {
    html! { (escape_hidden(&text.to_string())) }
}

/// Renders a labeled, single-line input field.
pub fn input(label: &str, name: &str, value: &str, placeholder: &str) -> Markup {
    html! { label { (label) input name=(name) value=(value) placeholder=(placeholder) autocomplete="off" autocapitalize="off"; } }
}

pub fn hidden(name: &str, value: impl ToString) -> Markup {
    html! { input type="hidden" name=(name) value=(value.to_string()); }
}
