//! Divides the batches of a change feed into messages that receivers accept. gRPC clients and web servers
//! usually limit a message to one or a few megabytes.

use raft_kv::{Event, FeedBatch, Revision};

/// Maximum size of the keys and values in one part, in bytes, unless it has a single event.
const MAX_BYTES: usize = 256 * 1024;
/// Maximum number of events in one part.
const MAX_EVENTS: usize = 500;

/// Some events of a feed.
#[derive(Default, Debug)]
pub struct FeedPart {
    /// The events in order. Their revision is the `mod_revision` of their key.
    pub events: Vec<Event>,
    /// The position to acknowledge after them. It is before a revision that continues in the next part.
    pub position: Revision,
}

/// Divides a batch into at least one part.
pub fn divide(batch: FeedBatch) -> Vec<FeedPart> {
    divide_events(batch.changes.into_iter().flat_map(|change| change.events), batch.position)
}

fn divide_events(events: impl IntoIterator<Item = Event>, position: Revision) -> Vec<FeedPart> {
    let (mut parts, mut current, mut bytes) = (Vec::new(), Vec::new(), 0);
    for event in events {
        let size = event.kv.key.len() + event.kv.value.len();
        if !current.is_empty() && (bytes + size > MAX_BYTES || current.len() == MAX_EVENTS) {
            parts
                .push(FeedPart { events: std::mem::take(&mut current), position: event.kv.mod_revision - 1 });
            bytes = 0;
        }
        bytes += size;
        current.push(event);
    }
    parts.push(FeedPart { events: current, position });
    parts
}

#[cfg(test)]
mod tests {
    use raft_kv::{EventKind, KeyValue};

    use super::*;

    /// Divides events, given by revision and size. Compares the number of events and the position of each part.
    fn check(events: &[(Revision, usize)], expect: &[(usize, Revision)]) {
        let event = |(mod_revision, size): &(Revision, usize)| Event {
            kind: EventKind::Put,
            kv: KeyValue { value: vec![0; *size].into(), mod_revision: *mod_revision, ..KeyValue::default() },
            prev: None,
        };
        let parts = divide_events(events.iter().map(event), 9);
        assert_eq!(parts.iter().map(|part| (part.events.len(), part.position)).collect::<Vec<_>>(), expect);
    }

    #[test]
    fn a_revision_is_acknowledged_only_with_its_last_event() {
        check(&[], &[(0, 9)]);
        check(&[(5, 1), (7, 1)], &[(2, 9)]);
        check(&[(5, 2 * MAX_BYTES), (7, 1)], &[(1, 6), (1, 9)]);
        check(&[(5, MAX_BYTES), (5, 1)], &[(1, 4), (1, 9)]);
        check(&[(5, 0); MAX_EVENTS + 1], &[(MAX_EVENTS, 4), (1, 9)]);
    }
}
