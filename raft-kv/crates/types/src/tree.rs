//! Keys as a tree, in which a slash ends the name of a folder.

use bytes::Bytes;

use crate::{setters, wire_report, wire_struct};

/// Requests a page of the keys and folders below a prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeRequest {
    /// The prefix, such as `services/`; empty for all keys.
    pub prefix: Bytes,
    /// If not empty, searches all folders for keys that contain these bytes after the prefix.
    pub search: Bytes,
    /// [`TreePage::next`] of the previous page; empty for the first page.
    pub page: Bytes,
}
wire_struct!(TreeRequest { prefix, search, page });

setters!(TreeRequest { prefix: impl Into<Bytes>, search: impl Into<Bytes>, page: impl Into<Bytes> });

/// A key, or a folder of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeEntry {
    /// The key, or the prefix of the folder's keys.
    pub path: Bytes,
    /// Whether this entry is a folder. A key that ends with a slash is listed inside the folder of
    /// the same name.
    pub is_folder: bool,
    /// The number of keys that were counted.
    pub keys: u64,
    /// The size of these keys and their values, in bytes.
    pub bytes: u64,
    /// Whether the folder contains more than `MAX_COUNTED_FOLDER_KEYS` keys. If so, the remaining
    /// keys were not counted.
    pub has_more: bool,
}
wire_report!(TreeEntry { path, is_folder, keys, bytes, has_more });

/// One page of keys and folders.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreePage {
    /// The entries, in ascending order. A page of search results may be empty even if more pages
    /// follow.
    pub entries: Vec<TreeEntry>,
    /// The token to pass in [`TreeRequest::page`] for the next page; `None` on the last page.
    pub next: Option<Bytes>,
}
wire_report!(TreePage { entries, next });
