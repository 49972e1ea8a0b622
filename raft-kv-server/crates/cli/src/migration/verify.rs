//! Compares two clusters completely: every key, value and lease is compared, counted and hashed, in
//! order.

use aws_lc_rs::digest::{Context, SHA256};

use super::reader::{KeyRecord, ReadError, Reader};
use crate::bytes_arg::{escape, to_hex};

/// The result of a comparison.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verified {
    /// Number of keys in the source.
    pub source_keys: u64,
    /// Number of keys in the target.
    pub target_keys: u64,
    /// SHA-256 of the source's keys, values and leases, in hexadecimal.
    pub source_hash: String,
    /// SHA-256 of the target's keys, values and leases, in hexadecimal.
    pub target_hash: String,
    /// The first key that differs, and how.
    pub first_difference: Option<String>,
}

impl Verified {
    pub fn is_same(&self) -> bool {
        self.first_difference.is_none()
            && self.source_keys == self.target_keys
            && self.source_hash == self.target_hash
    }
}

/// The count and the hash of one cluster.
struct ContentHash {
    keys: u64,
    context: Context,
}

impl ContentHash {
    fn new() -> Self {
        Self { keys: 0, context: Context::new(&SHA256) }
    }

    /// The length precedes each part, so that different lists of keys never produce the same input.
    fn add(&mut self, item: &KeyRecord) {
        self.keys += 1;
        for part in [&item.key, &item.value] {
            self.context.update(&(part.len() as u64).to_be_bytes());
            self.context.update(part);
        }
        self.context.update(&item.lease.to_be_bytes());
    }

    fn finish(self) -> (u64, String) {
        (self.keys, to_hex(self.context.finish().as_ref()))
    }
}

/// Reads both clusters to the end. `seen` receives the number of compared keys of the source.
pub async fn verify(
    source: &mut Reader,
    target: &mut Reader,
    mut seen: impl FnMut(u64),
) -> Result<Verified, ReadError> {
    let mut left = ContentHash::new();
    let mut right = ContentHash::new();
    let mut first_difference = None;
    loop {
        let theirs = source.peek().await?.cloned();
        let ours = target.peek().await?.cloned();
        let found = difference(theirs.as_ref(), ours.as_ref());
        // Only advance past the smaller key: the other cluster does not have it.
        let (pass_source, pass_target) = match (&theirs, &ours) {
            (None, None) => break,
            (Some(_), None) => (true, false),
            (None, Some(_)) => (false, true),
            (Some(theirs), Some(ours)) => (theirs.key <= ours.key, ours.key <= theirs.key),
        };
        if let Some(item) = theirs.filter(|_| pass_source) {
            left.add(&item);
            source.take();
            seen(left.keys);
        }
        if let Some(item) = ours.filter(|_| pass_target) {
            right.add(&item);
            target.take();
        }
        first_difference = first_difference.or(found);
    }
    let (source_keys, source_hash) = left.finish();
    let (target_keys, target_hash) = right.finish();
    Ok(Verified { source_keys, target_keys, source_hash, target_hash, first_difference })
}

/// The difference between the next keys of both clusters.
fn difference(source: Option<&KeyRecord>, target: Option<&KeyRecord>) -> Option<String> {
    let missing = |item: &KeyRecord| Some(format!("key {} exists only in the source", escape(&item.key)));
    let extra = |item: &KeyRecord| Some(format!("key {} exists only in this cluster", escape(&item.key)));
    match (source, target) {
        (None, None) => None,
        (Some(source), None) => missing(source),
        (None, Some(target)) => extra(target),
        (Some(source), Some(target)) if source.key < target.key => missing(source),
        (Some(source), Some(target)) if source.key > target.key => extra(target),
        (Some(source), Some(target)) => {
            let what = match (source.value == target.value, source.lease == target.lease) {
                (true, true) => return None,
                (false, true) => "a different value",
                (true, false) => "a different lease",
                (false, false) => "a different value and lease",
            };
            Some(format!("key {} has {what} in this cluster", escape(&source.key)))
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn item(key: &'static str, value: &'static str, lease: i64) -> KeyRecord {
        KeyRecord {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
            lease,
        }
    }

    fn check(source: Option<KeyRecord>, target: Option<KeyRecord>, expect: Option<&str>) {
        assert_eq!(difference(source.as_ref(), target.as_ref()).as_deref(), expect);
    }

    #[test]
    fn differences_are_reported() {
        check(None, None, None);
        check(Some(item("a", "1", 2)), Some(item("a", "1", 2)), None);
        check(
            Some(item("a", "1", 2)),
            Some(item("a", "2", 2)),
            Some("key a has a different value in this cluster"),
        );
        check(
            Some(item("a", "1", 2)),
            Some(item("a", "1", 0)),
            Some("key a has a different lease in this cluster"),
        );
        check(Some(item("a", "1", 2)), Some(item("b", "1", 2)), Some("key a exists only in the source"));
        check(Some(item("b", "1", 2)), Some(item("a", "1", 2)), Some("key a exists only in this cluster"));
        check(None, Some(item("a", "1", 2)), Some("key a exists only in this cluster"));
        check(Some(item("a", "1", 2)), None, Some("key a exists only in the source"));
    }

    #[test]
    fn hash_depends_on_key_boundaries() {
        let hash = |items: &[KeyRecord]| {
            let mut side = ContentHash::new();
            items.iter().for_each(|item| side.add(item));
            side.finish().1
        };
        assert_eq!(hash(&[item("a", "b", 0)]), hash(&[item("a", "b", 0)]));
        assert_ne!(hash(&[item("a", "b", 0)]), hash(&[item("ab", "", 0)]));
        assert_ne!(hash(&[item("a", "b", 0)]), hash(&[item("a", "b", 1)]));
    }
}
