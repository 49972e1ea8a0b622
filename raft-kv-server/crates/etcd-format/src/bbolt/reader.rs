//! Reads the buckets of a database. Only the pages from the root to the current leaf are in memory.
//!
//! Pages have no checksums, so no number in a page is trusted. To rule out cycles, a cursor reads
//! at most as many pages as the file contains.

use std::io::{Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};

use super::layout::{
    BRANCH_PAGE, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF_PAGE, META_BYTES, Meta, damaged,
    read_failed,
};
use raft_kv_formats::backup::FormatError;

/// The maximum total size of the pages from a root to a leaf, in bytes. A valid leaf holds only a
/// few large values, so it stays well below this.
const MAX_PATH_BYTES: u64 = 256 * 1024 * 1024;

pub struct Database<R> {
    file: R,
    meta: Meta,
}

/// A key and its value.
pub struct Pair {
    pub key: Bytes,
    pub value: Bytes,
    /// The position of the value in the file.
    pub offset: u64,
}

/// A position in a bucket. The default cursor is at the end.
#[derive(Default)]
pub struct Cursor {
    path: Vec<Page>,
    path_bytes: u64,
    pages_read: u64,
    last_key: Vec<u8>,
}

impl Cursor {
    fn push(&mut self, page: Page) {
        self.path_bytes += page.bytes.len() as u64;
        self.path.push(page);
    }
}

impl<R: Read + Seek> Database<R> {
    /// Opens the database in the first `len` bytes of the file.
    pub fn open(mut file: R, len: u64) -> Result<Self, FormatError> {
        // bbolt tolerates one damaged meta page, but falling back to the other can lose the last
        // transaction.
        let first = read_meta(&mut file, 0)?;
        let second = read_meta(&mut file, first.page_bytes.into())?;
        let meta = if second.transaction > first.transaction { second } else { first };

        if meta.pages > len / u64::from(meta.page_bytes) {
            return Err(damaged(len, "the file is truncated"));
        }
        Ok(Self { file, meta })
    }

    /// Returns a cursor at the start of the bucket, if it exists.
    pub fn bucket(&mut self, name: &str) -> Result<Option<Cursor>, FormatError> {
        let mut buckets = Cursor::default();
        self.descend(&mut buckets, self.meta.root, 0)?;
        let Some(Pair { mut value, offset, .. }) = self.find(buckets, name)? else {
            return Ok(None);
        };

        if value.len() < BUCKET_BYTES {
            return Err(damaged(offset, "the header of a bucket is too short"));
        }

        let mut cursor = Cursor::default();

        // A root page of 0 marks an inline bucket, whose only leaf follows the header.
        match value.split_to(BUCKET_BYTES).get_u64_le() {
            0 => cursor.push(Page::new(value, offset + BUCKET_BYTES as u64)?),
            root => self.descend(&mut cursor, root, offset)?,
        }
        Ok(Some(cursor))
    }

    /// Searches a small bucket for a key.
    pub fn find(&mut self, mut cursor: Cursor, key: &str) -> Result<Option<Pair>, FormatError> {
        while let Some(pair) = self.next(&mut cursor)? {
            if pair.key == key {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }

    /// Returns the next pair of a bucket, in ascending order of the keys.
    pub fn next(&mut self, cursor: &mut Cursor) -> Result<Option<Pair>, FormatError> {
        while let Some(page) = cursor.path.last_mut() {
            let offset = page.offset;
            match page.next()? {
                Some(Element::Child(id)) => self.descend(cursor, id, offset)?,
                Some(Element::Pair(pair)) if pair.key <= cursor.last_key => {
                    return Err(damaged(pair.offset, "the keys of a bucket are not in order"));
                }
                Some(Element::Pair(pair)) => {
                    cursor.last_key = pair.key.to_vec();
                    return Ok(Some(pair));
                }
                None => {
                    cursor.path_bytes -= page.bytes.len() as u64;
                    cursor.path.pop();
                }
            }
        }
        Ok(None)
    }

    /// Reads the page `id` and adds it to the cursor's path. `named_at` is the file offset of the
    /// reference to it, for error messages.
    fn descend(&mut self, cursor: &mut Cursor, id: u64, named_at: u64) -> Result<(), FormatError> {
        if id >= self.meta.pages {
            return Err(damaged(named_at, format!("page {id} does not exist")));
        }

        let offset = id * u64::from(self.meta.page_bytes);
        let mut header = [0; HEADER_BYTES];
        read_at(&mut self.file, offset, &mut header)?;
        if !header.starts_with(&id.to_le_bytes()) {
            return Err(damaged(offset, format!("page {id} has a wrong header")));
        }

        let pages = 1 + u64::from((&header[12..]).get_u32_le());
        let len = pages * u64::from(self.meta.page_bytes);
        if pages > self.meta.pages - id || len > MAX_PATH_BYTES - cursor.path_bytes {
            return Err(damaged(offset, format!("page {id} is too large")));
        }

        cursor.pages_read += pages;
        if cursor.pages_read > self.meta.pages {
            return Err(damaged(named_at, "a page is used more than once"));
        }

        let mut bytes = vec![0; len as usize];
        read_at(&mut self.file, offset, &mut bytes)?;
        let page = Page::new(bytes.into(), offset)?;
        if page.count == 0 && !cursor.path.is_empty() {
            return Err(damaged(offset, format!("page {id} is empty")));
        }
        cursor.push(page);
        Ok(())
    }
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, out: &mut [u8]) -> Result<(), FormatError> {
    file.seek(SeekFrom::Start(offset))
        .and_then(|_| file.read_exact(out))
        .map_err(read_failed(offset))
}

fn read_meta(file: &mut (impl Read + Seek), offset: u64) -> Result<Meta, FormatError> {
    let mut bytes = [0; META_BYTES];
    read_at(file, offset + HEADER_BYTES as u64, &mut bytes)?;
    Meta::decode(&bytes).ok_or_else(|| damaged(offset, "the header of the database is invalid"))
}

enum Element {
    Child(u64),
    Pair(Pair),
}

/// A branch or leaf page, and how far it has been read.
struct Page {
    bytes: Bytes,
    offset: u64,
    is_leaf: bool,
    count: usize,
    next_element: usize,
    /// Where the key of the next element must begin.
    next_key: usize,
}

impl Page {
    fn new(bytes: Bytes, offset: u64) -> Result<Self, FormatError> {
        let invalid = || damaged(offset, "a page is neither a branch nor a leaf");
        let mut header = bytes.get(8..HEADER_BYTES).ok_or_else(invalid)?;
        let kind = header.get_u16_le();
        let count = usize::from(header.get_u16_le());

        let is_leaf = kind == LEAF_PAGE;
        let is_branch = kind == BRANCH_PAGE && count > 0;
        let next_key = HEADER_BYTES + count * ELEMENT_BYTES;
        if !(is_leaf || is_branch) || next_key > bytes.len() {
            return Err(invalid());
        }
        Ok(Self { bytes, offset, is_leaf, count, next_element: 0, next_key })
    }

    fn next(&mut self) -> Result<Option<Element>, FormatError> {
        if self.next_element == self.count {
            return Ok(None);
        }

        let start = HEADER_BYTES + self.next_element * ELEMENT_BYTES;
        self.next_element += 1;
        let mut fields = self.bytes.slice(start..start + ELEMENT_BYTES);
        if self.is_leaf {
            let _flags = fields.get_u32_le();
        }

        if fields.get_u32_le() as usize != self.next_key - start {
            return Err(damaged(
                self.offset + start as u64,
                "a key is at the wrong place in its page",
            ));
        }

        let key = self.take(fields.get_u32_le())?;
        if !self.is_leaf {
            return Ok(Some(Element::Child(fields.get_u64_le())));
        }

        let offset = self.offset + self.next_key as u64;
        let value = self.take(fields.get_u32_le())?;
        Ok(Some(Element::Pair(Pair { key, value, offset })))
    }

    /// Returns the next `len` bytes of the page's keys and values.
    fn take(&mut self, len: u32) -> Result<Bytes, FormatError> {
        let start = self.next_key;
        if len as usize > self.bytes.len() - start {
            return Err(damaged(
                self.offset + start as u64,
                "a key or value is longer than its page",
            ));
        }

        self.next_key += len as usize;
        Ok(self.bytes.slice(start..self.next_key))
    }
}
