//! Writes a new database from the leaves up. Only the last page of each level of each bucket is
//! held in memory.

use std::collections::BTreeMap;
use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::BufMut;

use super::layout::{
    BRANCH_PAGE, BUCKET_FLAG, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE, META_PAGE, Meta,
};

const PAGE_BYTES: usize = 4096;
const META_PAGES: u64 = 2;
/// With revisions as keys, this many children fit into one page.
const MAX_CHILDREN: usize = 120;
/// bbolt panics if it deletes a key below a branch that has fewer children than this.
const MIN_CHILDREN: usize = 2;

/// The layout of a database, as recorded in the meta pages at its start. This depends only on the
/// sizes of the keys and values, so it can be computed in a first pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The size of the database in bytes, without the checksum.
    pub fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

pub struct DatabaseWriter<W> {
    pages: PageWriter<W>,
    buckets: BTreeMap<&'static str, Tree>,
}

impl<W: Write> DatabaseWriter<W> {
    /// Starts a database with these buckets. Without an output, the writer only computes the
    /// layout.
    pub fn new(out: Option<(W, Layout)>, buckets: &[&'static str]) -> io::Result<Self> {
        let (out, layout) = out.unzip();
        let Layout { root, pages: count } = layout.unwrap_or(Layout { root: 0, pages: 0 });
        let mut pages = PageWriter { out: out.map(|out| (out, Context::new(&SHA256))), next_id: 0 };

        for transaction in 0..META_PAGES {
            let meta = Meta { page_bytes: PAGE_BYTES as u32, root, pages: count, transaction };
            pages.write(META_PAGE, 0, &meta.encode())?;
        }

        Ok(Self { pages, buckets: buckets.iter().map(|name| (*name, Tree::default())).collect() })
    }

    /// Adds a key, which must be greater than all previous keys in its bucket.
    pub fn put(&mut self, bucket: &'static str, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.buckets.entry(bucket).or_default().put(&mut self.pages, key, value)
    }

    /// Completes the database, flushes the output, and then appends the SHA-256.
    pub fn finish(self) -> io::Result<Layout> {
        let Self { mut pages, buckets } = self;

        let mut names = Tree { flags: BUCKET_FLAG, ..Tree::default() };
        for (name, tree) in buckets {
            let root = tree.finish(&mut pages)?;
            names.put(&mut pages, name.as_bytes(), &[root.to_le_bytes(), [0; 8]].concat())?;
        }
        let root = names.finish(&mut pages)?;

        if let Some((mut out, digest)) = pages.out {
            out.flush()?;
            out.write_all(digest.finish().as_ref())?;
            out.flush()?;
        }
        Ok(Layout { root, pages: pages.next_id })
    }
}

struct PageWriter<W> {
    /// The output and its running checksum. Without an output, pages are only counted.
    out: Option<(W, Context)>,
    next_id: u64,
}

impl<W: Write> PageWriter<W> {
    /// Writes the next page, and returns its ID.
    fn write(&mut self, kind: u16, elements: usize, content: &[u8]) -> io::Result<u64> {
        let id = self.next_id;
        let pages = (HEADER_BYTES + content.len()).div_ceil(PAGE_BYTES);
        self.next_id += pages as u64;
        let Some((out, digest)) = &mut self.out else { return Ok(id) };

        let mut page = Vec::with_capacity(pages * PAGE_BYTES);
        page.put_u64_le(id);
        page.put_u16_le(kind);
        page.put_u16_le(elements as u16);
        page.put_u32_le(pages as u32 - 1);
        page.put_slice(content);
        page.resize(pages * PAGE_BYTES, 0);

        digest.update(&page);
        out.write_all(&page)?;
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
        Ok(Child {
            first_key: pairs.first().map(|pair| pair.key.clone()).unwrap_or_default(),
            page,
        })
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

/// The part of a bucket that has not been written yet.
#[derive(Default)]
struct Tree {
    /// The flags of every pair in the bucket.
    flags: u32,
    leaf: Vec<Pair>,
    leaf_bytes: usize,
    /// For each level, starting with the leaves, the pages that have no parent yet.
    levels: Vec<Vec<Child>>,
}

impl Tree {
    fn put(
        &mut self,
        pages: &mut PageWriter<impl Write>,
        key: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        if self.leaf.last().is_some_and(|last| *last.key >= *key) {
            return Err(io::Error::other("the keys of a bucket are not in order"));
        }

        let bytes = ELEMENT_BYTES + key.len() + value.len();
        // As in bbolt, a leaf may overflow until it has two pairs, which wastes less space after
        // large values.
        if self.leaf.len() >= 2 && HEADER_BYTES + self.leaf_bytes + bytes > PAGE_BYTES {
            self.write_leaf(pages)?;
        }

        self.leaf.push(Pair { key: key.to_vec(), value: value.to_vec() });
        self.leaf_bytes += bytes;
        Ok(())
    }

    fn write_leaf(&mut self, pages: &mut PageWriter<impl Write>) -> io::Result<()> {
        let mut child = pages.leaf(&self.leaf, self.flags)?;
        self.leaf.clear();
        self.leaf_bytes = 0;

        for level in &mut self.levels {
            level.push(child);
            if level.len() < MAX_CHILDREN {
                return Ok(());
            }

            // Keep some children back, so that the last branch of this level has enough of them.
            child = pages.branch(level.drain(..MAX_CHILDREN - MIN_CHILDREN).as_slice())?;
        }
        self.levels.push(vec![child]);
        Ok(())
    }

    /// Writes the remaining pages, and returns the ID of the root page.
    fn finish(self, pages: &mut PageWriter<impl Write>) -> io::Result<u64> {
        let mut child = pages.leaf(&self.leaf, self.flags)?;
        for mut level in self.levels {
            level.push(child);
            child = pages.branch(&level)?;
        }
        Ok(child.page)
    }
}
