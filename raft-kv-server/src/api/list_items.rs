//! Counts the items in a request's lists as it arrives, before it is decoded. An empty item takes
//! two bytes on the wire but hundreds in memory, so the length of a request does not bound its
//! memory use.
//!
//! It must never count fewer items than the decoder creates. The wire format is that of "Encoding"
//! in the guide to Protocol Buffers.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use raft_kv_grpc::codec::{PREFIX_BYTES, message_len};

/// The size of the shortest item: its tag and its length.
const MIN_ITEM_BYTES: usize = 2;
/// The maximum combined size of a tag and a number.
const MAX_HEAD_BYTES: usize = 20;
/// The decoder rejects deeper messages.
const MAX_DEPTH: usize = 100;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::of_services);

/// A type of message, as its position in [`Schema::messages`].
type MessageType = usize;

struct Schema {
    /// The fields of each type.
    messages: Vec<Vec<Field>>,
    /// The request type of each call, by path. Requests without lists or nested messages are left
    /// out.
    requests: HashMap<String, MessageType>,
}

/// A field that is a list, a message, or both. A map is a list of pairs.
struct Field {
    number: u32,
    is_list: bool,
    message: Option<MessageType>,
}

impl Schema {
    fn of_services() -> Self {
        let descriptors = FileDescriptorSet::decode(raft_kv_grpc::DESCRIPTORS);
        let files = descriptors.expect("the built-in descriptors are valid").file;

        // The only nested types are the pairs of maps, which are flat.
        let mut types = HashMap::new();
        for file in &files {
            for message in &file.message_type {
                types.insert(format!(".{}.{}", file.package(), message.name()), types.len());
            }
        }

        let field = |field: &FieldDescriptorProto| {
            let is_list = field.label() == Label::Repeated;
            let message = types.get(field.type_name()).copied();
            let number = field.number().unsigned_abs();
            (is_list || message.is_some()).then_some(Field { number, is_list, message })
        };
        let fields = |message: &DescriptorProto| message.field.iter().filter_map(field).collect();
        let messages: Vec<Vec<Field>> =
            files.iter().flat_map(|file| &file.message_type).map(fields).collect();

        let mut requests = HashMap::new();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    requests.insert(path, types[method.input_type()]);
                }
            }
        }
        requests.retain(|_, request| !messages[*request].is_empty());
        Self { messages, requests }
    }
}

/// Counts the items in the gRPC messages of one call.
#[derive(Debug)]
pub struct ItemCounter {
    request: MessageType,
    /// The messages that have begun, innermost last, each with the position at which it ends.
    open: Vec<(MessageType, usize)>,
    /// The number of bytes of the outermost message that have arrived.
    position: usize,
    /// The position at which the next field begins. Everything before it is skipped.
    next_field: usize,
    /// The bytes that have arrived of a gRPC prefix, or of a field's tag and length.
    head: Vec<u8>,
    items: usize,
}

impl ItemCounter {
    /// The counter for the call with this path; `None` if its requests can't have lists.
    pub fn for_call(path: &str) -> Option<Self> {
        let request = *SCHEMA.requests.get(path)?;
        let (open, head) = Default::default();
        Some(Self { request, open, position: 0, next_field: 0, head, items: 0 })
    }

    /// Consumes the next bytes of the body, and returns the number of items in the messages that
    /// they complete.
    pub fn advance(&mut self, mut bytes: &[u8]) -> usize {
        let mut complete = 0;
        while let Some(&byte) = bytes.first() {
            let skipped = (self.next_field - self.position).min(bytes.len());
            self.position += skipped;
            if skipped == 0 {
                self.take_head_byte(byte);
            }
            bytes = &bytes[skipped.max(1)..];

            while self.open.pop_if(|(_, end)| *end <= self.position).is_some() {}
            if self.open.is_empty() {
                complete += std::mem::take(&mut self.items);
            }
        }
        complete
    }

    fn take_head_byte(&mut self, byte: u8) {
        self.head.push(byte);
        let Some(&(message, end)) = self.open.last() else {
            if let Ok(prefix) = <[u8; PREFIX_BYTES]>::try_from(&self.head[..]) {
                self.open.push((self.request, message_len(prefix)));
                self.position = 0;
                self.next_field = 0;
                self.head.clear();
            }
            return;
        };

        self.position += 1;
        self.next_field = self.position;
        let left = end - self.position;
        match field_head(&self.head) {
            None if left > 0 && self.head.len() < MAX_HEAD_BYTES => return,
            Some((number, len)) if len <= left && self.open.len() < MAX_DEPTH => {
                self.begin_field(message, number, len);
            }
            _ => self.assume_the_worst(),
        }
        self.head.clear();
    }

    fn begin_field(&mut self, message: MessageType, number: u32, len: usize) {
        let field = SCHEMA.messages[message].iter().find(|field| field.number == number);
        self.items += usize::from(field.is_some_and(|field| field.is_list));

        match field.and_then(|field| field.message) {
            Some(inner) => self.open.push((inner, self.position + len)),
            None => self.next_field += len,
        }
    }

    /// Skips the rest of a malformed request. The decoder reports it, but may create many items
    /// first.
    fn assume_the_worst(&mut self) {
        let (_, end) = self.open[0];
        self.items += (self.head.len() + end - self.position) / MIN_ITEM_BYTES;
        self.next_field = end;
    }
}

/// Parses a field's number, and how many of its bytes follow `head`. Returns `None` if `head` is
/// incomplete or malformed, and for groups, which no message uses.
fn field_head(mut head: &[u8]) -> Option<(u32, usize)> {
    // The decoder's errors allocate, so it only gets complete numbers.
    let has_number = |bytes: &[u8]| bytes.iter().any(|byte| byte & 0x80 == 0);
    let (number, wire_type) = has_number(head).then(|| decode_key(&mut head).ok())??;
    let value = has_number(head).then(|| decode_varint(&mut head).ok()).flatten();

    let len = match wire_type {
        WireType::Varint => value.and(Some(0))?,
        WireType::LengthDelimited => value?.try_into().ok()?,
        WireType::ThirtyTwoBit => size_of::<u32>(),
        WireType::SixtyFourBit => size_of::<u64>(),
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some((number, len))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_kv_grpc::codec;
    use raft_kv_grpc::etcdserverpb::request_op::Request;
    use raft_kv_grpc::etcdserverpb::{Compare, PutRequest, RequestOp, TxnRequest};

    use super::*;

    fn counted(body: &[u8], at_once: usize) -> usize {
        let mut counter = ItemCounter::for_call("/etcdserverpb.KV/Txn").unwrap();
        body.chunks(at_once).map(|part| counter.advance(part)).sum()
    }

    fn items(txn: &TxnRequest) -> usize {
        let with_nested = |op: &RequestOp| match &op.request {
            Some(Request::RequestTxn(nested)) => 1 + items(nested),
            _ => 1,
        };
        txn.compare.len() + txn.success.iter().chain(&txn.failure).map(with_nested).sum::<usize>()
    }

    /// It has a value that looks like a list.
    fn example() -> TxnRequest {
        let inner = TxnRequest { compare: vec![Compare::default(); 70], ..Default::default() };
        let value = inner.encode_to_vec().into();
        let put = PutRequest { value, lease: -1, ..Default::default() };
        let ops = [Some(Request::RequestPut(put)), Some(Request::RequestTxn(inner)), None];
        TxnRequest {
            success: ops.map(|request| RequestOp { request }).into(),
            ..Default::default()
        }
    }

    #[test]
    fn the_count_is_exact_however_the_messages_arrive() {
        let body = [example(), TxnRequest::default(), example()].map(|txn| codec::encode(&txn));
        for at_once in [1, 2, 3, 7, 1000] {
            assert_eq!(counted(&body.concat(), at_once), 2 * 73);
        }
    }

    proptest! {
        #[test]
        fn no_changed_bytes_hide_an_item(changes in any::<[(prop::sample::Index, u8); 2]>()) {
            let mut body = codec::encode(&example()).to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut body[PREFIX_BYTES..]) = byte;
            }

            // After an error, it has the items before that.
            let mut decoded = TxnRequest::default();
            let _ = decoded.merge(&body[PREFIX_BYTES..]);
            prop_assert!(counted(&body, 5) >= items(&decoded));
        }
    }
}
