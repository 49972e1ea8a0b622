//! Writes a new database from the leaves up. Only the last page of each level of each bucket is in memory.

use std::collections::BTreeMap;
use std::io::{self, Seek, SeekFrom, Write};

use bytes::BufMut;

use super::layout::{BRANCH_PAGE, BUCKET_FLAG, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE, META_PAGE, Meta};

const PAGE_BYTES: usize = 4096;
const META_PAGES: u64 = 2;
/// With revisions as keys, this many children fit into one page.
const MAX_CHILDREN: usize = 120;
/// bbolt panics when it deletes a key below a branch with fewer children.
const MIN_CHILDREN: usize = 2;

pub struct DatabaseWriter<W> {
    pages: PageWriter<W>,
    buckets: BTreeMap<&'static str, Tree>,
}

impl<W: Write + Seek> DatabaseWriter<W> {
    /// Begins a database with these buckets in an empty file.
    pub fn new(file: W, buckets: &[&'static str]) -> Self {
        let buckets = buckets.iter().map(|name| (*name, Tree::default())).collect();
        Self { pages: PageWriter { file, next_id: META_PAGES }, buckets }
    }

    /// Adds a key, which must be greater than all others of its bucket.
    pub fn put(&mut self, bucket: &'static str, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.buckets.entry(bucket).or_default().put(&mut self.pages, key, value)
    }

    /// Completes the database, and returns its file.
    pub fn finish(self) -> io::Result<W> {
        let Self { mut pages, buckets } = self;
        let mut names = Tree { flags: BUCKET_FLAG, ..Tree::default() };
        for (name, tree) in buckets {
            let root = tree.finish(&mut pages)?;
            names.put(&mut pages, name.as_bytes(), &[root.to_le_bytes(), [0; 8]].concat())?;
        }
        let root = names.finish(&mut pages)?;
        let count = std::mem::take(&mut pages.next_id);
        for transaction in 0..META_PAGES {
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root, pages: count, transaction };
            pages.write(META_PAGE, 0, &meta.encode())?;
        }
        Ok(pages.file)
    }
}

struct PageWriter<W> {
    file: W,
    next_id: u64,
}

impl<W: Write + Seek> PageWriter<W> {
    /// Writes the next page, and returns its ID.
    fn write(&mut self, kind: u16, elements: usize, content: &[u8]) -> io::Result<u64> {
        let id = self.next_id;
        let pages = (HEADER_BYTES + content.len()).div_ceil(PAGE_BYTES);
        let mut page = Vec::with_capacity(pages * PAGE_BYTES);
        page.put_u64_le(id);
        page.put_u16_le(kind);
        page.put_u16_le(elements as u16);
        page.put_u32_le(pages as u32 - 1);
        page.put_slice(content);
        page.resize(pages * PAGE_BYTES, 0);
        self.file.seek(SeekFrom::Start(id * PAGE_BYTES as u64))?;
        self.file.write_all(&page)?;
        self.next_id += pages as u64;
        Ok(id)
    }

    fn branch(&mut self, children: &[Child]) -> io::Result<Child> {
        let mut elements = Vec::new();
        let mut keys = Vec::new();
        for child in children {
            let distance = children.len() * ELEMENT_BYTES - elements.len() + keys.len();
            elements.put_u32_le(distance as u32);
            elements.put_u32_le(child.first_key.len() as u32);
            elements.put_u64_le(child.page);
            keys.put_slice(&child.first_key);
        }
        let page = self.write(BRANCH_PAGE, children.len(), &[elements, keys].concat())?;
        Ok(Child { first_key: children[0].first_key.clone(), page })
    }

    fn leaf(&mut self, pairs: &[Pair], flags: u32) -> io::Result<Child> {
        let mut elements = Vec::new();
        let mut data = Vec::new();
        for Pair { key, value } in pairs {
            let distance = pairs.len() * ELEMENT_BYTES - elements.len() + data.len();
            for field in [flags, distance as u32, key.len() as u32, value.len() as u32] {
                elements.put_u32_le(field);
            }
            data.put_slice(key);
            data.put_slice(value);
        }
        let page = self.write(LEAF_PAGE, pairs.len(), &[elements, data].concat())?;
        Ok(Child { first_key: pairs.first().map(|pair| pair.key.clone()).unwrap_or_default(), page })
    }
}

struct Pair {
    key: Vec<u8>,
    value: Vec<u8>,
}

struct Child {
    first_key: Vec<u8>,
    page: u64,
}

/// The part of a bucket that is not written yet.
#[derive(Default)]
struct Tree {
    /// The flags of all its pairs.
    flags: u32,
    leaf: Vec<Pair>,
    leaf_bytes: usize,
    /// For each level, the pages that have no parent yet. The leaves are first.
    levels: Vec<Vec<Child>>,
}

impl Tree {
    fn put(&mut self, pages: &mut PageWriter<impl Write + Seek>, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.leaf.last().is_some_and(|last| *last.key >= *key) {
            return Err(io::Error::other("the keys of a bucket are not in order"));
        }
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        // As in bbolt, a leaf grows until it has two pairs. That wastes less space behind large values.
        if self.leaf.len() >= 2 && HEADER_BYTES + self.leaf_bytes + bytes > PAGE_BYTES {
            self.write_leaf(pages)?;
        }
        self.leaf.push(Pair { key: key.to_vec(), value: value.to_vec() });
        self.leaf_bytes += bytes;
        Ok(())
    }

    fn write_leaf(&mut self, pages: &mut PageWriter<impl Write + Seek>) -> io::Result<()> {
        let mut child = pages.leaf(&self.leaf, self.flags)?;
        self.leaf.clear();
        self.leaf_bytes = 0;
        for level in &mut self.levels {
            level.push(child);
            if level.len() < MAX_CHILDREN {
                return Ok(());
            }
            child = pages.branch(level.drain(..MAX_CHILDREN - MIN_CHILDREN).as_slice())?;
        }
        self.levels.push(vec![child]);
        Ok(())
    }

    /// Returns the root page.
    fn finish(self, pages: &mut PageWriter<impl Write + Seek>) -> io::Result<u64> {
        let mut child = pages.leaf(&self.leaf, self.flags)?;
        for mut level in self.levels {
            level.push(child);
            child = pages.branch(&level)?;
        }
        Ok(child.page)
    }
}
