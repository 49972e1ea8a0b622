//! Limits how many records a request may read, so that it cannot hold up other requests.

use std::cell::Cell;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use crate::limits::VALUE_READ_BYTES;
use crate::tables::{Pairs, StateView, Table, Visitor};

/// Calls `read` with a view from which it may read at most `keys` records, and subtracts the
/// records that it reads from `keys`. Every [`VALUE_READ_BYTES`] of a value count as one more
/// record. Returns `None` if `read` needs more.
pub fn read_limited<R, E>(
    view: &dyn StateView,
    keys: &mut u64,
    read: impl FnOnce(&dyn StateView) -> Result<R, E>,
) -> Result<Option<R>, E> {
    let limited = LimitedView { view, left: Cell::new(Some(*keys)) };
    let result = read(&limited);
    let remaining = limited.left.get();
    *keys = remaining.unwrap_or(0);
    if remaining.is_some() { result.map(Some) } else { Ok(None) }
}

/// Returns the cost, in records, of reading a record whose value has this length.
pub fn record_cost(value: usize) -> u64 {
    1 + (value / VALUE_READ_BYTES) as u64
}

/// A view whose reads fail after a number of records.
struct LimitedView<'a> {
    view: &'a dyn StateView,
    /// The number of records that can still be read; `None` once more were requested.
    left: Cell<Option<u64>>,
}

impl LimitedView<'_> {
    fn take(&self, value: usize) -> Result<(), StorageFailure> {
        let left = self.left.get().and_then(|left| left.checked_sub(record_cost(value)));
        self.left.set(left);
        left.map(drop).ok_or_else(StorageFailure::read_abandoned)
    }
}

impl StateView for LimitedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        let value = self.view.get(table, key)?;
        self.take(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        Box::new(self.view.scan(table, from, to).map(move |pair| {
            let (key, value) = pair?;
            self.take(value.len())?;
            Ok((key, value))
        }))
    }

    fn visit(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), StorageFailure> {
        let mut result = Ok(());
        self.view.visit(table, from, to, &mut |key, value| {
            result = self.take(value.len());
            if result.is_ok() { visit(key, value) } else { ControlFlow::Break(()) }
        })?;
        result
    }

    fn skipped(&self) -> u64 {
        self.view.skipped()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStore;
    use crate::tables::{StateBatch, StateStore};

    #[test]
    fn a_read_ends_at_its_limit() {
        let store = MemoryStore::new();

        let record = |key: &'static str, value: usize| {
            (Table::Live, Bytes::from_static(key.as_bytes()), Some(Bytes::from(vec![0; value])))
        };
        let writes =
            vec![record("a", 0), record("b", VALUE_READ_BYTES - 1), record("c", VALUE_READ_BYTES)];
        store.write(StateBatch { writes }).unwrap();

        let scan = |view: &dyn StateView| {
            view.scan(Table::Live, b"", None).map(|pair| pair.map(drop)).collect::<Result<_, _>>()
        };
        let visit = |view: &dyn StateView| {
            let mut found = Vec::new();
            let visited = view.visit(Table::Live, b"", None, &mut |_, _| {
                found.push(());
                ControlFlow::Continue(())
            });
            visited.map(|()| found)
        };

        type Read<'a> = &'a dyn Fn(&dyn StateView) -> Result<Vec<()>, StorageFailure>;
        let reads: [Read<'_>; 2] = [&scan, &visit];

        let check = |keys: u64, expect: Option<usize>, left: u64| {
            for read in reads {
                let mut rest = keys;
                let result = store.view(|view| read_limited(view, &mut rest, read)).unwrap();
                assert_eq!(result.map(|result| result.len()), expect, "{keys} keys");
                assert_eq!(rest, left, "{keys} keys");
            }
        };

        // The value of the last key counts as another one.
        check(5, Some(3), 1);
        check(4, Some(3), 0);
        check(3, None, 0);
        check(0, None, 0);

        let mut rest = 2;
        let get = |view: &dyn StateView| view.get(Table::Live, b"c");
        let result = store.view(|view| read_limited(view, &mut rest, get)).unwrap();
        assert_eq!(result.flatten().map(|value| value.len()), Some(VALUE_READ_BYTES));
        assert_eq!(rest, 0);

        assert_eq!(store.view(|view| read_limited(view, &mut rest, get)).unwrap(), None);
    }
}
