//! Protobuf over gRPC with small initial buffers. Each call allocates its own buffers, and
//! thousands of mostly idle sessions and watches stay open at once. The buffers grow with the
//! messages.

use std::marker::PhantomData;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Size of the compression flag and the length before each gRPC message, in bytes.
pub const PREFIX_BYTES: usize = 5;
/// Initial size of each buffer of a call, and the step by which it grows, in bytes.
const INITIAL_BUFFER_BYTES: usize = 1024;
/// Number of encoded bytes after which they are passed to the transport.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

/// The prefix of an uncompressed gRPC message with `len` bytes.
pub fn prefix(len: u32) -> [u8; PREFIX_BYTES] {
    let mut prefix = [0; PREFIX_BYTES];
    prefix[1..].copy_from_slice(&len.to_be_bytes());
    prefix
}

/// The size in bytes of the message that follows a prefix.
pub fn message_len([_, len @ ..]: [u8; PREFIX_BYTES]) -> usize {
    u32::from_be_bytes(len) as usize
}

/// Encodes a gRPC message with its prefix, for calls that bypass tonic.
///
/// # Panics
/// Panics if the message is 4 GiB or larger.
pub fn encode(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut encoded = BytesMut::with_capacity(PREFIX_BYTES + len);
    encoded.put_slice(&prefix(u32::try_from(len).expect("the size of messages is limited")));
    message.encode(&mut encoded).expect("the buffer is large enough");
    encoded.freeze()
}

/// Removes the prefix from the body of a request or response. `None` unless the body is exactly one
/// uncompressed gRPC message.
pub fn single_message(body: &Bytes) -> Option<Bytes> {
    let (first, message) = body.split_first_chunk()?;
    (*first == prefix(message.len().try_into().ok()?)).then(|| body.slice(PREFIX_BYTES..))
}

/// The codec of the generated services and clients.
#[derive(Debug)]
pub struct SmallCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SmallCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES))
    }
}
