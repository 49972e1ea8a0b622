//! Splits large watch responses into fragments, for clients that request fragmentation. Each
//! fragment contains at least one event, and all but the last have the `fragment` flag set.

use prost::Message;
use raft_kv::limits;
use raft_kv_grpc::etcdserverpb::WatchResponse;
use raft_kv_grpc::mvccpb::Event;

/// The size in bytes below which a response is not fragmented. etcd uses the same limit for gRPC
/// messages.
pub(super) const WHOLE_BELOW: usize = limits::MAX_REQUEST_BYTES + 512 * 1024;

/// Splits `whole` into parts with an encoded size below `limit`, unless a single event is larger. A
/// response below the limit stays whole.
pub(super) fn parts(mut whole: WatchResponse, limit: usize) -> impl Iterator<Item = WatchResponse> {
    let mut events = std::mem::take(&mut whole.events).into_iter().peekable();
    // The size includes the `fragment` flag, because it is not known in advance which part is the
    // last.
    let empty = WatchResponse { fragment: true, ..whole.clone() }.encoded_len();
    let mut is_finished = false;

    std::iter::from_fn(move || {
        if is_finished {
            return None;
        }

        let mut part = WatchResponse { events: Vec::new(), ..whole.clone() };
        let mut bytes = empty;
        while let Some(event) = events.next_if(|event| fits_in_part(&part, bytes, event, limit)) {
            bytes += event_bytes(&event);
            part.events.push(event);
        }

        part.fragment = events.peek().is_some();
        is_finished = !part.fragment;
        Some(part)
    })
}

fn fits_in_part(part: &WatchResponse, bytes: usize, event: &Event, limit: usize) -> bool {
    part.events.is_empty() || bytes + event_bytes(event) < limit
}

/// The encoded size of an event in a response: tag, length and content.
fn event_bytes(event: &Event) -> usize {
    let len = event.encoded_len();
    1 + prost::length_delimiter_len(len) + len
}

#[cfg(test)]
mod tests {
    use raft_kv_grpc::mvccpb::KeyValue;

    use super::*;

    /// Splits events with values of these sizes, and compares the number of events in each part.
    fn check(values: &[usize], limit: usize, expect: &[usize]) {
        let event = |(number, len): (usize, &usize)| Event {
            kv: Some(KeyValue {
                mod_revision: number as i64 + 1,
                value: vec![0; *len].into(),
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        let events: Vec<Event> = values.iter().enumerate().map(event).collect();
        let full_response =
            WatchResponse { watch_id: 7, events: events.clone(), ..WatchResponse::default() };

        let parts: Vec<WatchResponse> = parts(full_response, limit).collect();
        assert_eq!(
            parts.iter().map(|part| part.events.len()).collect::<Vec<_>>(),
            expect,
            "{values:?}"
        );
        let marks: Vec<bool> = parts.iter().map(|part| part.fragment).collect();
        let due: Vec<bool> = (1..=parts.len()).map(|number| number < parts.len()).collect();
        assert_eq!(marks, due, "all but the last are marked");

        for part in &parts {
            assert!(part.encoded_len() < limit || part.events.len() == 1, "{}", part.encoded_len());
            assert_eq!(part.watch_id, 7);
        }
        let together: Vec<Event> = parts.into_iter().flat_map(|part| part.events).collect();
        assert_eq!(together, events, "nothing is lost or moved");
    }

    #[test]
    fn fragments_are_small_and_complete() {
        check(&[], 100, &[0]);
        check(&[10], 100, &[1]);
        check(&[1000], 100, &[1]);
        check(&[10, 10, 10], 1000, &[3]);
        check(&[400, 400, 400], 1000, &[2, 1]);
        check(&[900, 900, 10, 10], 1000, &[1, 3]);
        check(&[10, 5000, 10], 1000, &[1, 1, 1]);
        check(&[400; 10], 1000, &[2; 5]);
    }
}
