//! `raft-kv console`: web pages about the cluster, served on the loopback interface.
//!
//! The console is an ordinary client. It has the permissions of its certificate and no state of its own.
//! Pages are complete HTML, and changes are forms; `console.js` only reloads the parts that change.

mod access;
mod changes;
mod cluster;
mod history;
mod html;
mod keys;
mod performance;
mod tasks;
mod trust;

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, FromRequestParts};
use axum::routing::{get, post};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use raft_kv::limits::MAX_VALUE_BYTES;
use raft_kv::{Client, Revision};
use tokio::net::TcpListener;

use self::access::Access;
use crate::args::{ConnectArgs, ConsoleArgs};
use crate::bytes_arg::unescape;
use crate::connect::connect_for_long;
use crate::failure::{Failure, Kind};
use crate::output::{Output, json};
use crate::signals::Signals;

/// The largest form, in bytes. A line break in a value takes six.
const MAX_FORM_BYTES: usize = 7 * MAX_VALUE_BYTES;

/// What all pages share.
struct Console {
    client: Client,
    connect: ConnectArgs,
    read_only: bool,
    tasks: tasks::TaskCache,
}

type Shared = axum::extract::State<Arc<Console>>;

/// The parameters of a URL, or the fields of a form. A missing one is empty.
#[derive(Clone, Default)]
struct Fields(HashMap<String, String>);

impl Fields {
    fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Bytes in the form of [`escape`](crate::bytes_arg::escape).
    fn bytes(&self, name: &str) -> Result<Bytes, Failure> {
        unescape(self.text(name).as_bytes()).map_err(|why| Failure::usage(format!("invalid {name}: {why}")))
    }

    /// A revision; 0 if it is missing.
    fn revision(&self, name: &str) -> Result<Revision, Failure> {
        match self.text(name) {
            "" => Ok(0),
            text => text.parse().map_err(|_| Failure::usage(format!("invalid {name}: expected a number"))),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Fields {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default().as_bytes()))
    }
}

fn pages(console: Console) -> Router {
    let file = |kind: &'static str, text: &'static str| get(async move || ([(CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/cluster", get(cluster::page))
        .route("/keys", get(keys::tree))
        .route("/key", get(keys::key).post(keys::save))
        .route("/delete", post(keys::delete))
        .route("/history", get(history::timeline))
        .route("/change", get(history::change))
        .route("/undo", get(history::undo_preview).post(history::undo))
        .route("/rollback", get(history::rollback_preview).post(history::rollback))
        .route("/tasks", get(tasks::page))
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
    let unusable =
        |error| Failure::usage(format!("port {} can't be used: {error}; choose another --port", args.port));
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
    let mut server = std::pin::pin!(axum::serve(listener, access.protect(pages(console))).into_future());
    let url_with = |secret: &str| format!("http://{address}/?secret={secret}");
    let url = url_with(&secrets.borrow_and_update());
    output.print(|| json::field("url", &url), || format!("open {url}\n"))?;
    output.advise("The address works once. Press Ctrl-C to end the console.");
    let _login = (!args.no_browser).then(|| LoginFile::open_in_browser(&url));
    loop {
        tokio::select! {
            _ = secrets.changed() => {
                let url = url_with(&secrets.borrow_and_update());
                output.print(|| json::field("url", &url), || format!("a browser has logged in; for another one, open {url}\n"))?;
            }
            () = signals.next() => return Ok(()),
            ended = &mut server => return ended.map_err(|error| Failure::new(Kind::Stopped, error.to_string())),
        }
    }
}

/// A private file that leads the browser to the address with the secret. All users of the machine could
/// read the address in a command line. The file is removed on drop.
struct LoginFile(PathBuf);

impl LoginFile {
    /// Opens the desktop's browser, if there is one. Otherwise the user has the printed address.
    fn open_in_browser(url: &str) -> Option<Self> {
        ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().find_map(std::env::var_os)?;
        let path = std::env::temp_dir().join(format!("raft-kv-console-{:016x}.html", rand::random::<u64>()));
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path).ok()?;
        let login = Self(path);
        write!(file, r#"<!DOCTYPE html><meta http-equiv="refresh" content="0; url={url}">"#).ok()?;
        let mut command = Command::new("xdg-open");
        command.arg(&login.0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        std::thread::spawn(move || command.status());
        Some(login)
    }
}

impl Drop for LoginFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
