//! `raft-kv console`: web pages about the cluster, served on the loopback interface.
//!
//! The console is an ordinary client: it has the permissions of its certificate and stores nothing.
//! Pages are rendered on the server and changes are submitted as forms. `console.js` only refreshes
//! the parts of a page that change over time.

mod access;
mod changes;
mod cluster;
mod context;
mod history;
mod html;
mod keys;
mod performance;
mod points;
mod revert;
mod task_cache;
mod task_list;
mod tasks;
mod trust;

use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use http::header::CONTENT_TYPE;
use raft_kv::limits::MAX_VALUE_BYTES;
use tokio::net::TcpListener;

use self::access::Access;
use self::context::Console;
use crate::args::ConsoleArgs;
use crate::connect::connect_for_long;
use crate::failure::{Failure, Kind};
use crate::output::{Output, json};
use crate::signals::Signals;

/// The size limit for a form, in bytes. A line break in a value is encoded as six bytes.
const MAX_FORM_BYTES: usize = 7 * MAX_VALUE_BYTES;

fn pages(console: Console) -> Router {
    let file =
        |kind: &'static str, text: &'static str| get(async move || ([(CONTENT_TYPE, kind)], text));

    Router::new()
        .route("/cluster", get(cluster::page))
        .route("/keys", get(keys::tree))
        .route("/key", get(keys::key).post(keys::save))
        .route("/delete", post(keys::delete))
        .route("/history", get(history::timeline))
        .route("/change", get(history::change))
        .route("/undo", get(history::preview_undo).post(history::undo))
        .route("/rollback", get(history::rollback_preview).post(history::rollback))
        .route("/points", get(points::page).post(points::create))
        .route("/tasks", get(tasks::overview))
        .route("/service", get(tasks::service))
        .route("/revert", get(revert::preview).post(revert::revert))
        .route("/task", get(tasks::task))
        .route("/worker", get(tasks::worker))
        .route("/trust", get(trust::page))
        .route("/performance", get(performance::page))
        .route("/console.css", file("text/css", include_str!("console.css")))
        .route("/console.js", file("text/javascript", include_str!("console.js")))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .with_state(Arc::new(console))
}

pub async fn run(args: &ConsoleArgs, output: &mut Output) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let client = connect_for_long(&args.connect).await?;

    let unusable = |error| {
        Failure::usage(format!("port {} can't be used: {error}; choose another --port", args.port))
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(unusable)?;
    let address = listener.local_addr().map_err(unusable)?;

    let console = Console {
        client,
        connect: args.connect.clone(),
        read_only: args.read_only,
        tasks: Default::default(),
    };
    let access = Access::new(args.read_only);
    let mut secrets = access.secrets();
    let mut server =
        std::pin::pin!(axum::serve(listener, access.protect(pages(console))).into_future());

    let url_with = |secret: &str| format!("http://{address}/?secret={secret}");
    let url = url_with(&secrets.borrow_and_update());
    output.print(|| json::field("url", &url), || format!("open {url}\n"))?;
    output.advise("The address works once. Press Ctrl-C to end the console.");
    let _login = (!args.no_browser).then(|| LoginFile::open_in_browser(&url));

    loop {
        tokio::select! {
            _ = secrets.changed() => {
                let url = url_with(&secrets.borrow_and_update());
                let text = || format!("a browser has logged in; for another browser, open {url}\n");
                output.print(|| json::field("url", &url), text)?;
            }
            () = signals.next() => return Ok(()),
            ended = &mut server => return ended.map_err(|error| Failure::new(Kind::Stopped, error.to_string())),
        }
    }
}

/// A private file that redirects the browser to the URL with the secret. Passing the URL on the
/// browser's command line would reveal it to every user of the machine. The file is removed on
/// drop.
struct LoginFile(PathBuf);

impl LoginFile {
    /// Opens the desktop's browser, if there is one. Otherwise, the user can copy the printed URL.
    fn open_in_browser(url: &str) -> Option<Self> {
        ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().find_map(std::env::var_os)?;

        let path = std::env::temp_dir()
            .join(format!("raft-kv-console-{:016x}.html", rand::random::<u64>()));
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path).ok()?;
        let login = Self(path);
        write!(file, r#"<!DOCTYPE html><meta http-equiv="refresh" content="0; url={url}">"#)
            .ok()?;

        let mut command = Command::new("xdg-open");
        command.arg(&login.0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        #[expect(
            clippy::disallowed_methods,
            reason = "opening a browser is optional, and the thread only waits for it"
        )]
        std::thread::spawn(move || command.status());
        Some(login)
    }
}

impl Drop for LoginFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
