//! An ordered map whose copies are cheap: a copy shares its records with the original until one of
//! the two changes them. Readers can therefore keep a copy while the original is written.
//!
//! It is a B+ tree. A write copies the nodes on its path that are shared. Nodes are removed when
//! they are empty, and never merged.

use std::sync::Arc;

use bytes::Bytes;

use super::sorted_keys::{MAX_KEYS, SortedKeys};

/// An ordered map from byte strings.
#[derive(Clone, Debug, Default)]
pub struct CowMap<V> {
    root: Arc<TreeNode<V>>,
}

#[derive(Clone, Debug, Default)]
struct TreeNode<V> {
    /// The keys, of which there are fewer than [`MAX_KEYS`].
    keys: SortedKeys,
    content: NodeContent<V>,
}

#[derive(Clone, Debug)]
enum NodeContent<V> {
    /// The value of each key.
    Leaf(Vec<V>),
    /// There is one more child than there are keys. Key `i` is greater than all keys in child `i`,
    /// and less than or equal to all keys in child `i + 1`.
    Branch(Vec<Arc<TreeNode<V>>>),
}

impl<V> Default for NodeContent<V> {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

/// The upper part of a node that was full, and the key that separates it from the lower part.
type UpperNode<V> = (Bytes, Arc<TreeNode<V>>);

impl<V: Clone + Default> CowMap<V> {
    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let (keys, values, _) = self.leaf_of(key);
        keys.search(key).ok().map(|at| &values[at])
    }

    /// Writes a record. Returns the previous value of the key.
    pub fn insert(&mut self, key: Bytes, value: V) -> Option<V> {
        let (before, upper) = Arc::make_mut(&mut self.root).insert(key, value);
        if let Some((separator, upper)) = upper {
            let content = NodeContent::Branch(vec![self.root.clone(), upper]);
            self.root = Arc::new(TreeNode { keys: SortedKeys::new(vec![separator]), content });
        }
        before
    }

    /// Removes a record. Returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        let removed = Arc::make_mut(&mut self.root).remove(key);
        if self.root.is_empty() {
            *self = Self::default();
        }
        removed
    }

    /// Returns the records with `from <= key` and, if given, `key < to`, in ascending order.
    pub fn range<'a>(
        &'a self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
        // The end is recognized by its address, which is cheaper than comparing keys.
        let end = to.and_then(|to| self.records_from(to.max(from)).next()).map(|(key, _)| key);
        self.records_from(from)
            .take_while(move |(key, _)| end.is_none_or(|end| !std::ptr::eq(*key, end)))
    }

    fn records_from<'a>(
        &'a self,
        from: &[u8],
    ) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
        let rest_of_leaf = move |from: &[u8]| {
            let (keys, values, next) = self.leaf_of(from);
            let (Ok(at) | Err(at)) = keys.search(from);
            (keys.all()[at..].iter().zip(&values[at..]), next)
        };

        let (mut records, mut next) = rest_of_leaf(from);
        std::iter::from_fn(move || {
            loop {
                if let Some(record) = records.next() {
                    return Some(record);
                }
                (records, next) = rest_of_leaf(next?);
            }
        })
    }

    /// The keys and values of the leaf to which `key` belongs, and the key at which the next leaf
    /// begins.
    fn leaf_of(&self, key: &[u8]) -> (&SortedKeys, &[V], Option<&Bytes>) {
        let mut node = &*self.root;
        let mut next = None;
        loop {
            match &node.content {
                NodeContent::Leaf(values) => return (&node.keys, values, next),
                NodeContent::Branch(children) => {
                    let at = node.keys.count_up_to(key);
                    next = node.keys.all().get(at).or(next);
                    node = &children[at];
                }
            }
        }
    }
}

impl<V: Clone> TreeNode<V> {
    /// Returns the previous value of the key, and the upper part of this node if it was split.
    fn insert(&mut self, key: Bytes, value: V) -> (Option<V>, Option<UpperNode<V>>) {
        let at = match &mut self.content {
            NodeContent::Leaf(values) => match self.keys.search(&key) {
                Ok(at) => {
                    // Replace the key too, because the old key may share its allocation with the
                    // old value.
                    self.keys.replace(at, key);
                    return (Some(std::mem::replace(&mut values[at], value)), None);
                }
                Err(at) => {
                    self.keys.insert(at, key);
                    values.insert(at, value);
                    at
                }
            },
            NodeContent::Branch(children) => {
                let at = self.keys.count_up_to(&key);
                let (before, upper) = Arc::make_mut(&mut children[at]).insert(key, value);
                let Some((separator, upper)) = upper else { return (before, None) };
                self.keys.insert(at, separator);
                children.insert(at + 1, upper);
                at
            }
        };

        // When keys arrive in ascending order, split unevenly so that the nodes left behind are
        // fuller. They must not be completely full, or each key of a later descending sequence
        // would get its own node.
        let middle = if at == MAX_KEYS - 1 { MAX_KEYS * 3 / 4 } else { MAX_KEYS / 2 };
        (None, (self.keys.all().len() == MAX_KEYS).then(|| self.split(middle)))
    }

    /// Moves the key `at` and all after it out of this node.
    fn split(&mut self, at: usize) -> UpperNode<V> {
        let mut keys = self.keys.split_off(at);
        let (separator, content) = match &mut self.content {
            // Copy the separator, because a key may share its allocation with a long value.
            NodeContent::Leaf(values) => {
                (Bytes::copy_from_slice(&keys.all()[0]), NodeContent::Leaf(values.split_off(at)))
            }
            NodeContent::Branch(children) => {
                (keys.remove(0), NodeContent::Branch(children.split_off(at + 1)))
            }
        };
        (separator, Arc::new(Self { keys, content }))
    }

    fn remove(&mut self, key: &[u8]) -> Option<V> {
        match &mut self.content {
            NodeContent::Leaf(values) => {
                let at = self.keys.search(key).ok()?;
                self.keys.remove(at);
                Some(values.remove(at))
            }
            NodeContent::Branch(children) => {
                let at = self.keys.count_up_to(key);
                let removed = Arc::make_mut(&mut children[at]).remove(key);
                if children[at].is_empty() {
                    children.remove(at);
                    if !children.is_empty() {
                        self.keys.remove(at.saturating_sub(1));
                    }
                }
                removed
            }
        }
    }

    fn is_empty(&self) -> bool {
        match &self.content {
            NodeContent::Leaf(values) => values.is_empty(),
            NodeContent::Branch(children) => children.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Model = BTreeMap<Bytes, u8>;

    fn key(number: u16) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    fn check(map: &CowMap<u8>, model: &Model) -> Result<(), TestCaseError> {
        let all: Vec<_> = map.range(b"", None).map(|(key, value)| (key.clone(), *value)).collect();
        let expect: Vec<_> = model.iter().map(|(key, value)| (key.clone(), *value)).collect();
        prop_assert_eq!(all, expect);
        Ok(())
    }

    /// Enough keys for three levels of nodes are written and removed, in several orders.
    #[test]
    fn a_map_grows_and_becomes_empty_again() {
        const KEYS: u32 = 5000;
        let order = |step: u32| (0..KEYS).map(move |at| key((at * step % KEYS) as u16));

        for (written, removed) in [(1, 1), (1, 1237), (KEYS - 1, 1), (1237, KEYS - 1), (1237, 3001)]
        {
            let (mut map, mut model) = (CowMap::default(), Model::new());
            for key in order(written) {
                assert_eq!(map.insert(key.clone(), key[1]), model.insert(key.clone(), key[1]));
            }

            let full = (map.clone(), model.clone());
            for (at, key) in order(removed).enumerate() {
                if at % 500 == 0 {
                    check(&map, &model).unwrap();
                }
                assert_eq!(map.remove(&key), model.remove(&key));
                assert_eq!(map.get(&key), None);
            }

            check(&map, &model).unwrap();
            check(&full.0, &full.1).unwrap();
        }
    }

    #[test]
    fn descending_keys_after_ascending_ones_share_leaves() {
        for ascending in 0..100 {
            let mut map = CowMap::default();
            for number in (0..ascending).chain((1000..1100).rev()) {
                map.insert(key(number), 0);
            }
            let smallest = (1000..1100).map(|number| map.leaf_of(&key(number)).1.len()).min();
            assert!(
                smallest >= Some(MAX_KEYS / 4),
                "{smallest:?} keys in a leaf, after {ascending}"
            );
        }
    }

    proptest! {
        /// The map equals an ordinary one, and a copy does not see later changes.
        #[test]
        fn a_copy_is_frozen(
            steps in proptest::collection::vec((0u16..400, prop::option::weighted(0.7, any::<u8>())), 0..1500),
            ascending in any::<bool>(),
            bounds in proptest::collection::vec((0u16..402, prop::option::of(0u16..402)), 8),
        ) {
            let (mut map, mut model) = (CowMap::default(), Model::new());
            let mut copies = Vec::new();

            if ascending {
                for number in 0..300 {
                    prop_assert_eq!(map.insert(key(number), 0), model.insert(key(number), 0));
                }
            }

            for (at, (number, value)) in steps.into_iter().enumerate() {
                if at % 250 == 0 {
                    copies.push((map.clone(), model.clone()));
                }
                let key = key(number);
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key.clone(), value), model.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                }
            }

            check(&map, &model)?;
            for (map, model) in &copies {
                check(map, model)?;
            }

            for (from, to) in bounds {
                let (from, to) = (key(from), to.map(key));
                let keys: Vec<_> = map.range(&from, to.as_deref()).map(|(key, _)| key.clone()).collect();
                let within = |key: &&Bytes| **key >= from && to.as_ref().is_none_or(|to| *key < to);
                let expect: Vec<_> = model.keys().filter(within).cloned().collect();
                prop_assert_eq!(keys, expect);
                prop_assert_eq!(map.get(&from), model.get(&from));
            }
        }
    }
}
