//! The inputs of every page: the connection to the cluster, and the fields of the request.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use bytes::Bytes;
use http::request::Parts;
use raft_kv::{Client, Revision};

use super::task_cache::TaskCache;
use crate::args::ConnectArgs;
use crate::bytes_arg::unescape;
use crate::failure::Failure;

/// The state that all pages share.
pub(super) struct Console {
    pub client: Client,
    pub connect: ConnectArgs,
    pub read_only: bool,
    pub tasks: TaskCache,
}

pub(super) type Shared = axum::extract::State<Arc<Console>>;

/// The query parameters of a URL, or the fields of a form. A missing field reads as empty.
#[derive(Clone, Default)]
pub(super) struct Fields(HashMap<String, String>);

impl Fields {
    pub fn parse(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns a field that holds bytes in the notation of [`escape`](crate::bytes_arg::escape).
    pub fn bytes(&self, name: &str) -> Result<Bytes, Failure> {
        unescape(self.text(name).as_bytes())
            .map_err(|why| Failure::usage(format!("invalid {name}: {why}")))
    }

    /// Returns a field that holds a revision, or 0 if the field is missing.
    pub fn revision(&self, name: &str) -> Result<Revision, Failure> {
        match self.text(name) {
            "" => Ok(0),
            text => text
                .parse()
                .map_err(|_| Failure::usage(format!("invalid {name}: expected a number"))),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for Fields {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default().as_bytes()))
    }
}
