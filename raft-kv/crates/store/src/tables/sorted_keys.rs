//! The keys of a node of [`CowMap`](crate::CowMap), in ascending order.
//!
//! Each key has its own allocation, which is rarely in the CPU cache. A search therefore compares
//! *heads* first: the eight bytes of each key that follow the common prefix of all keys. The heads
//! are stored contiguously, and a key is read only if its head is equal.

use bytes::Bytes;

/// The maximum number of keys. A larger node makes the first write after a copy of the map more
/// expensive.
pub const MAX_KEYS: usize = 32;
/// The longest prefix that is skipped, in bytes. With a longer common prefix, more heads are equal.
const MAX_PREFIX_BYTES: usize = 96;

/// Up to [`MAX_KEYS`] different keys.
#[derive(Clone, Debug)]
pub struct SortedKeys {
    keys: Vec<Bytes>,
    /// All keys begin with the first `prefix_len` bytes.
    prefix: [u8; MAX_PREFIX_BYTES],
    prefix_len: usize,
    /// The head of each key.
    heads: [u64; MAX_KEYS],
}

impl Default for SortedKeys {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

/// Returns the first eight bytes, padded with zeros. A lower head always belongs to a lower key.
fn head(rest: &[u8]) -> u64 {
    match rest.first_chunk() {
        Some(first) => u64::from_be_bytes(*first),
        None => {
            rest.iter().zip((0..8).rev()).map(|(byte, place)| u64::from(*byte) << (8 * place)).sum()
        }
    }
}

/// Returns the length of the common prefix of `keys`, which must be in ascending order.
fn prefix_len(keys: &[Bytes]) -> usize {
    let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return 0 };
    first.iter().zip(last).take(MAX_PREFIX_BYTES).take_while(|(a, b)| a == b).count()
}

impl SortedKeys {
    /// Takes keys that are in ascending order.
    pub fn new(keys: Vec<Bytes>) -> Self {
        let mut prefix = [0; MAX_PREFIX_BYTES];
        let prefix_len = prefix_len(&keys);
        let mut heads = [0; MAX_KEYS];

        if let Some(first) = keys.first() {
            prefix[..prefix_len].copy_from_slice(&first[..prefix_len]);
        }
        for (at, key) in keys.iter().enumerate() {
            heads[at] = head(&key[prefix_len..]);
        }
        Self { keys, prefix, prefix_len, heads }
    }

    /// The keys.
    pub fn all(&self) -> &[Bytes] {
        &self.keys
    }

    /// The position of `key`, or else the position at which it would be inserted.
    pub fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = key.strip_prefix(self.prefix()) else {
            return Err(if key < self.prefix() { 0 } else { self.keys.len() });
        };

        let head = head(rest);
        let heads = &self.heads[..self.keys.len()];
        let lower = heads.iter().filter(|other| **other < head).count();
        let equal = heads[lower..].iter().take_while(|other| **other == head).count();

        let index = self.keys[lower..lower + equal].binary_search_by(|other| other[..].cmp(key));
        index.map(|at| lower + at).map_err(|at| lower + at)
    }

    /// The number of keys that are not above `key`.
    pub fn count_up_to(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }

    /// Inserts a key at the position that [`search`](Self::search) has returned.
    pub fn insert(&mut self, at: usize, key: Bytes) {
        let new_head =
            if self.keys.is_empty() { None } else { key.strip_prefix(self.prefix()).map(head) };
        self.keys.insert(at, key);
        match new_head {
            Some(new_head) => {
                self.heads.copy_within(at..self.keys.len() - 1, at + 1);
                self.heads[at] = new_head;
            }
            None => *self = Self::new(std::mem::take(&mut self.keys)),
        }
    }

    /// Replaces a key with an equal one.
    pub fn replace(&mut self, at: usize, key: Bytes) {
        debug_assert_eq!(self.keys[at], key);
        self.keys[at] = key;
    }

    /// Removes a key and returns it.
    pub fn remove(&mut self, at: usize) -> Bytes {
        self.heads.copy_within(at + 1..self.keys.len(), at);
        self.keys.remove(at)
    }

    /// Removes the key `at` and all after it, and returns them.
    pub fn split_off(&mut self, at: usize) -> Self {
        let upper = Self::new(self.keys.split_off(at));
        // The remaining keys may have a longer common prefix. If they do not, their heads are still
        // valid.
        if prefix_len(&self.keys) != self.prefix_len {
            *self = Self::new(std::mem::take(&mut self.keys));
        }
        upper
    }

    fn prefix(&self) -> &[u8] {
        &self.prefix[..self.prefix_len]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys that differ only in a few bytes, and in zeros at their end, after prefixes around the
    /// limits.
    fn keys() -> impl Strategy<Value = Vec<Bytes>> {
        let rest = prop::collection::vec(prop::sample::select(&[0, 0, 0, 1, 0xff][..]), 0..12);
        let prefixes =
            prop::sample::select(&[0, 3, MAX_PREFIX_BYTES - 4, MAX_PREFIX_BYTES + 20][..]);
        (prefixes, prop::collection::vec((0..20, rest), 0..80)).prop_map(|(len, keys)| {
            let key =
                |(odd, rest)| [vec![1; if odd == 0 { len / 2 } else { len }], rest].concat().into();
            keys.into_iter().map(key).collect()
        })
    }

    proptest! {
        #[test]
        fn a_search_equals_that_of_a_list(keys in keys()) {
            let (mut sorted, mut model) = (SortedKeys::default(), Vec::<Bytes>::new());
            for key in &keys {
                match model.binary_search(key) {
                    Ok(at) => prop_assert_eq!(sorted.remove(at), model.remove(at)),
                    Err(at) => {
                        sorted.insert(at, key.clone());
                        model.insert(at, key.clone());
                    }
                }
                if model.len() == MAX_KEYS {
                    let upper = sorted.split_off(5);
                    prop_assert_eq!(upper.all(), &model.split_off(5)[..]);
                }
                for key in &keys {
                    prop_assert_eq!(sorted.search(key), model.binary_search(key));
                }
            }
        }
    }
}
