//! The response to a range request, which is encoded while the keys are being read. Keys and values
//! are therefore copied only once, from the store to the buffer that is sent. The field numbers
//! come from `RangeResponse` and `KeyValue` in etcd's protocol definitions.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use raft_kv::serving::{KeyCollector, KeyValueRef};
use raft_kv::{Header, RangeResponse};
use raft_kv_grpc::codec::{PREFIX_BYTES, prefix};
use raft_kv_grpc::etcdserverpb as pb;

use super::convert;

/// The largest encoding of a number in protobuf: one byte for the field's tag, and ten for a varint.
const NUMBER_FIELD_BYTES: usize = 1 + 10;
/// The largest encoding of the header: one byte each for its tag and its length, and four numbers.
const HEADER_FIELD_BYTES: usize = 2 + 4 * NUMBER_FIELD_BYTES;
/// Size of what can precede the keys: gRPC's prefix and the header.
const HEAD_BYTES: usize = PREFIX_BYTES + HEADER_FIELD_BYTES;
/// Initial size of the buffer. It is enough for a key with a short value.
const FIRST_BYTES: usize = 512;
/// A full buffer of up to this size is quadrupled; a larger buffer is doubled.
const FAST_GROWTH_BYTES: usize = 1024 * 1024;

/// The encoded keys, preceded by space for the prefix and the header.
#[derive(Debug)]
pub struct EncodedKeys {
    buffer: BytesMut,
    keys: usize,
    /// The positions of the first and the last key in the buffer.
    first: Range<usize>,
    last: Range<usize>,
}

impl Default for EncodedKeys {
    fn default() -> Self {
        let mut buffer = BytesMut::with_capacity(FIRST_BYTES);
        buffer.put_bytes(0, HEAD_BYTES);
        Self { buffer, keys: 0, first: 0..0, last: 0..0 }
    }
}

/// The encoded size of a number or of the length of a field. Fields without a value are omitted.
fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) }
}

fn bytes_len(bytes: &[u8]) -> usize {
    number_len(bytes.len() as i64) + bytes.len()
}

fn put_number(field: u8, number: i64, out: &mut BytesMut) {
    if number != 0 {
        out.put_u8(field << 3);
        encode_varint(number as u64, out);
    }
}

fn put_bytes(field: u8, bytes: &[u8], out: &mut BytesMut) {
    if !bytes.is_empty() {
        out.put_u8((field << 3) | 2);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

impl KeyCollector for EncodedKeys {
    fn add(&mut self, kv: KeyValueRef<'_>) {
        let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
        let len =
            bytes_len(kv.key) + numbers.map(number_len).iter().sum::<usize>() + bytes_len(kv.value);

        let out = &mut self.buffer;
        let needed = 1 + encoded_len_varint(len as u64) + len;
        if out.capacity() - out.len() < needed {
            let more = if out.len() < FAST_GROWTH_BYTES { 3 * out.len() } else { 0 };
            out.reserve(needed.max(more));
        }

        // The tag of the field `kvs`, which has the number 2 and is length-delimited.
        out.put_u8((2 << 3) | 2);
        encode_varint(len as u64, out);
        put_bytes(1, kv.key, out);
        self.last = out.len() - kv.key.len()..out.len();
        if self.keys == 0 {
            self.first = self.last.clone();
        }

        put_number(2, kv.create_revision, out);
        put_number(3, kv.mod_revision, out);
        put_number(4, kv.version, out);
        put_bytes(5, kv.value, out);
        put_number(6, kv.lease, out);
        self.keys += 1;
    }

    fn first_key(&self) -> Option<&[u8]> {
        (self.keys > 0).then(|| &self.buffer[self.first.clone()])
    }

    fn last_key(&self) -> Option<(usize, &[u8])> {
        (self.keys > 0).then(|| (self.keys, &self.buffer[self.last.clone()]))
    }
}

impl EncodedKeys {
    /// The approximate size of the message.
    pub fn size(&self) -> usize {
        self.buffer.len()
    }
}

/// The whole gRPC message with its prefix.
pub fn finish(header: Header, response: RangeResponse<EncodedKeys>) -> Bytes {
    let RangeResponse { kvs: EncodedKeys { mut buffer, .. }, more, count } = response;
    let rest = pb::RangeResponse { more, count, ..Default::default() };
    rest.encode(&mut buffer).expect("the buffer grows");

    // The header is aligned to the end of the reserved space, so that it adjoins the keys.
    let head = pb::RangeResponse { header: convert::header(header), ..Default::default() };
    let begin = HEAD_BYTES - head.encoded_len();
    head.encode(&mut &mut buffer[begin..HEAD_BYTES]).expect("there is space for it");

    let len = u32::try_from(buffer.len() - begin).expect("the size of ranges is limited");
    buffer.advance(begin - PREFIX_BYTES);
    buffer[..PREFIX_BYTES].copy_from_slice(&prefix(len));
    buffer.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_kv::{ClusterId, KeyValue, NodeId};

    use super::*;

    fn number() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0), 1..300i64, any::<i64>()]
    }

    fn bytes(len: usize) -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..len).prop_map(Bytes::from)
    }

    fn key_value() -> impl Strategy<Value = KeyValue> {
        (bytes(200), [number(), number(), number(), number()], bytes(2000)).prop_map(
            |(key, [create_revision, mod_revision, version, lease], value)| KeyValue {
                key,
                create_revision,
                mod_revision,
                version,
                value,
                lease,
            },
        )
    }

    proptest! {
        #[test]
        fn the_message_is_that_of_the_converted_response(
            kvs in prop::collection::vec(key_value(), 0..20),
            [cluster, member, term] in any::<[u64; 3]>(),
            revision in number(),
            more in any::<bool>(),
            count in number(),
        ) {
            let header = Header { cluster: ClusterId(cluster), member: NodeId(member), revision, term };
            let mut encoded = EncodedKeys::default();
            for kv in kvs.iter() { encoded.add(kv.into()); }
            prop_assert_eq!(encoded.first_key(), kvs.first_key());
            prop_assert_eq!(encoded.last_key(), kvs.last().map(|kv| (kvs.len(), &kv.key[..])));
            let message = finish(header, RangeResponse { kvs: encoded, more, count });
            let expect = convert::range_response(header, RangeResponse { kvs, more, count }).encode_to_vec();
            prop_assert_eq!(&message[..PREFIX_BYTES], [&[0][..], &(expect.len() as u32).to_be_bytes()].concat());
            prop_assert_eq!(&message[PREFIX_BYTES..], &expect[..]);
        }
    }
}
