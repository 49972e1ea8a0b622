//! Appends for a witness, which stores the position of every entry but the content of only a few.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use raft_kv_types::{Index, wire_struct};

use super::PeerMessage;
use crate::limits::MAX_WITNESS_APPEND_ENTRIES;

/// A leader's append in which most entries are empty. An empty entry with the term of the one
/// before it is left out, so thousands of entries take no more space than a heartbeat.
#[derive(Clone, PartialEq, Debug)]
pub struct WitnessAppend {
    append: PeerMessage,
    last_index: Index,
}
wire_struct!(WitnessAppend { append, last_index });

impl WitnessAppend {
    /// Converts an append. `reduce` returns what the witness needs of a normal entry.
    pub fn of(mut append: PeerMessage, reduce: impl Fn(&Bytes) -> Bytes) -> Self {
        let mut entries: Vec<Entry> = append.0.take_entries().into();
        let last_index = append.0.get_index() + entries.len() as Index;
        let mut term = append.0.get_log_term();
        entries.retain_mut(|entry| {
            let is_normal = entry.get_entry_type() == EntryType::EntryNormal;
            if is_normal {
                entry.data = reduce(&entry.data);
            }
            std::mem::replace(&mut term, entry.term) != entry.term
                || !is_normal
                || !entry.data.is_empty()
        });
        append.0.set_entries(entries.into());
        Self { append, last_index }
    }

    /// The last entry; the one before the append if it has none.
    pub fn last_index(&self) -> Index {
        self.last_index
    }

    /// Adds the next append of the same leader, if that directly follows and has only empty
    /// entries. Returns whether it did.
    pub fn extend(&mut self, next: &Self) -> bool {
        let fits = next.append.0.get_index() == self.last_index
            && next.append.entry_count() == 0
            && next.last_index - self.append.0.get_index() <= MAX_WITNESS_APPEND_ENTRIES;
        if fits {
            self.last_index = next.last_index;
            self.append.0.set_commit(next.append.0.get_commit());
        }
        fits
    }

    /// The append with all its entries; `None` if no leader can have made this value.
    pub fn expand(self) -> Option<PeerMessage> {
        let Self { mut append, last_index } = self;
        let count = last_index.checked_sub(append.0.get_index())?;
        if !append.is_append() || count > MAX_WITNESS_APPEND_ENTRIES {
            return None;
        }
        let mut given = append.0.take_entries().into_iter().peekable();
        let mut term = append.0.get_log_term();
        for index in (0..count).map(|at| last_index - (count - 1 - at)) {
            let entry = given.next_if(|entry| entry.index == index);
            let entry = entry.unwrap_or_else(|| Entry { index, term, ..Entry::default() });
            term = entry.term;
            append.0.mut_entries().push(entry);
        }
        given.peek().is_none().then_some(append)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::eraftpb::{Message, MessageType};

    use super::*;

    /// Entries after the one at `index` with `log_term`.
    fn append(index: Index, log_term: u64, entries: &[Entry]) -> PeerMessage {
        let entries = entries.to_vec().into();
        PeerMessage(Message {
            msg_type: MessageType::MsgAppend,
            index,
            log_term,
            entries,
            ..Message::default()
        })
    }

    proptest! {
        /// Each pair says whether an entry begins a term, and whether the witness needs it.
        #[test]
        fn a_witness_gets_every_position(log in prop::collection::vec(any::<(bool, bool)>(), 1..20), cut: usize) {
            let mut term = 1;
            let entry = |(&(begins, needed), index): (&(bool, bool), Index)| {
                term += u64::from(begins);
                Entry { index, term, data: if needed { "needed" } else { "value" }.into(), ..Entry::default() }
            };
            let full: Vec<Entry> = log.iter().zip(11..).map(entry).collect();
            let reduce = |data: &Bytes| if data == "needed" { data.clone() } else { Bytes::new() };
            let (first, second) = full.split_at(cut % full.len() + 1);
            let last = first.last().unwrap();
            let mut parts = vec![WitnessAppend::of(append(10, 1, first), reduce)];
            let next = WitnessAppend::of(append(last.index, last.term, second), reduce);
            if !parts[0].extend(&next) {
                parts.push(next);
            }
            let received = parts.into_iter().flat_map(|part| part.expand().unwrap().0.take_entries().into_iter());
            let expected = full.iter().map(|entry| Entry { data: reduce(&entry.data), ..entry.clone() });
            prop_assert!(received.eq(expected));
        }
    }

    #[test]
    fn impossible_appends_are_dropped() {
        let outside = [Entry { index: 30, ..Entry::default() }];
        for (entries, last_index) in [(&[][..], 9), (&[], u64::MAX), (&outside, 20)] {
            assert_eq!(WitnessAppend { append: append(10, 1, entries), last_index }.expand(), None);
        }
    }
}
