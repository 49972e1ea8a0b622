//! Lists keys as a directory tree, for display. A page reads a bounded number of keys, no matter
//! how many there are.

use bytes::Bytes;
use raft_kv_types::{KeyRange, Revision, TreeEntry, TreePage, TreeRequest};

use super::versions::versions;
use crate::apply::error::ApplyError;
use crate::command::field_limits::key_len;
use crate::limits::MAX_COUNTED_FOLDER_KEYS;
use crate::tables::StateView;

/// Maximum number of keys and folders in one page of the tree of keys.
const MAX_TREE_ENTRIES: usize = 100;
/// The maximum number of keys that one page reads.
const MAX_READ_KEYS: u64 = MAX_TREE_ENTRIES as u64 * MAX_COUNTED_FOLDER_KEYS;

/// Returns one page at the revision `at`, or the current one for `None`.
pub fn tree(
    view: &dyn StateView,
    request: &TreeRequest,
    at: Option<Revision>,
) -> Result<TreePage, ApplyError> {
    let TreeRequest { prefix, search, page } = request;
    [prefix, search, page].into_iter().try_for_each(|part| key_len(part))?;

    let all = KeyRange::prefix(prefix.clone());
    // The page must not reach keys outside the prefix, for which the caller may lack permission.
    let from =
        |key: Bytes| versions(view, &KeyRange::span(key.max(all.key.clone()), all.end.clone()), at);
    let mut keys = from(page.clone());

    let mut entries = Vec::<TreeEntry>::new();
    let mut read = 0;
    while let Some((key, version)) = keys.next().transpose()? {
        read += 1;
        let name = &key[prefix.len()..];
        let bytes = (key.len() + version.value_len()) as u64;

        if let Some(folder) =
            entries.last_mut().filter(|last| last.is_folder && key.starts_with(&last.path))
        {
            if folder.keys < MAX_COUNTED_FOLDER_KEYS {
                folder.keys += 1;
                folder.bytes += bytes;
            } else {
                // Stop counting, and skip the rest of this folder.
                folder.has_more = true;
                keys = from(KeyRange::prefix(folder.path.clone()).end);
            }
        } else if entries.len() == MAX_TREE_ENTRIES || read > MAX_READ_KEYS {
            return Ok(TreePage { entries, next: Some(key) });
        } else if search.is_empty() || memchr::memmem::find(name, search).is_some() {
            let slash = if search.is_empty() { memchr::memchr(b'/', name) } else { None };
            let path =
                Bytes::copy_from_slice(&key[..slash.map_or(key.len(), |at| prefix.len() + at + 1)]);
            entries.push(TreeEntry {
                path,
                is_folder: slash.is_some(),
                keys: 1,
                bytes,
                has_more: false,
            });
        }
    }
    Ok(TreePage { entries, next: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{Bench, put};
    use crate::read;
    use crate::read::read_limited;

    fn bench(keys: impl IntoIterator<Item = String>) -> Bench {
        let mut bench = Bench::new();
        bench.entries(&[keys.into_iter().map(|key| put(&key, "v")).collect()]);
        bench
    }

    /// The entries as text, read with at most `reads` records.
    fn list(bench: &Bench, request: &TreeRequest, mut reads: u64) -> (Vec<String>, Option<Bytes>) {
        let page =
            bench.view(|view| read_limited(view, &mut reads, |view| read::tree(view, request)));
        let TreePage { entries, next, .. } = page.unwrap().expect("few records are read").unwrap();
        let more = |entry: &TreeEntry| if entry.has_more { "+" } else { "" };
        (
            entries
                .iter()
                .map(|entry| {
                    format!(
                        "{} {}{} {}",
                        entry.path.escape_ascii(),
                        entry.keys,
                        more(entry),
                        entry.bytes
                    )
                })
                .collect(),
            next,
        )
    }

    #[test]
    fn slashes_make_folders() {
        let bench = bench(["a", "a/", "a/b", "a/c/d", "b/c"].map(String::from));
        let check = |request: TreeRequest, expect: &[&str]| {
            assert_eq!(list(&bench, &request, 20).0, expect)
        };
        let all = TreeRequest::default;
        check(all(), &["a 1 2", "a/ 3 13", "b/ 1 4"]);
        check(all().prefix("a/"), &["a/ 1 3", "a/b 1 4", "a/c/ 1 6"]);
        check(all().search("c"), &["a/c/d 1 6", "b/c 1 4"]);
        // A page outside of the prefix shows no other keys.
        check(all().prefix("b/").page("a"), &["b/c 1 4"]);
        check(all().prefix("a/").page("b"), &[]);
    }

    #[test]
    fn large_folders_are_skipped_and_long_lists_have_pages() {
        let large = (0..3 * MAX_COUNTED_FOLDER_KEYS).map(|number| format!("a/{number:04}"));
        let bench = bench(large.chain((0..MAX_TREE_ENTRIES).map(|number| format!("k{number:03}"))));
        let (first, next) = list(&bench, &TreeRequest::default(), 2 * MAX_COUNTED_FOLDER_KEYS);
        assert_eq!(first[0].as_str(), "a/ 1000+ 7000");
        assert_eq!(first.len(), MAX_TREE_ENTRIES);
        assert_eq!(
            list(&bench, &TreeRequest::default().page(next.unwrap()), 20),
            (vec!["k099 1 5".into()], None)
        );
    }
}
