//! Frames on QUIC streams: the length in four bytes (little-endian), then the content.
//!
//! A length is checked against its limit before anything is stored. Memory grows with the data
//! received, never with the announced length.

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, RecvStream, SendStream, WriteError};

/// Why a frame can't be read.
#[derive(Debug)]
pub(crate) enum FrameError {
    /// The frame exceeds the limit. Its content was not read.
    TooLarge { len: u64, max: u64 },
    /// The stream ended within the frame.
    Truncated,
    /// The stream or the connection failed.
    Lost(ReadError),
}

/// Reads frames from a stream.
pub(crate) struct FrameReader {
    stream: RecvStream,
    buffer: BytesMut,
    max: usize,
}

impl FrameReader {
    /// Reads frames of up to `max` bytes.
    pub(crate) fn new(stream: RecvStream, max: usize) -> Self {
        Self { stream, buffer: BytesMut::new(), max }
    }

    /// Returns the next frame; `None` if the stream ended after a complete frame. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some(len) = self.next_len().await? else { return Ok(None) };
        while self.buffer.len() < 4 + len {
            // The buffer is not empty, so the end of the stream is an error.
            self.read().await?;
        }

        let mut frame = self.buffer.split_to(4 + len);
        let _ = frame.split_to(4);
        Ok(Some(frame.freeze()))
    }

    /// Returns the length of the next frame, before most of it is read; `None` if the stream ended
    /// after a complete frame. Cancel safe.
    async fn next_len(&mut self) -> Result<Option<usize>, FrameError> {
        loop {
            if let Some(head) = self.buffer.first_chunk::<4>() {
                let len = u32::from_le_bytes(*head) as usize;
                if len > self.max {
                    return Err(FrameError::TooLarge { len: len as u64, max: self.max as u64 });
                }
                return Ok(Some(len));
            }
            if !self.read().await? {
                return Ok(None);
            }
        }
    }

    /// Appends the available data to the buffer. Returns false if the stream ended after a complete
    /// frame.
    async fn read(&mut self) -> Result<bool, FrameError> {
        let mut chunks: [Bytes; 32] = std::array::from_fn(|_| Bytes::new());
        match self.stream.read_chunks(&mut chunks).await {
            Ok(Some(count)) => {
                let chunks = &chunks[..count];
                self.buffer.reserve(chunks.iter().map(Bytes::len).sum());
                for chunk in chunks.iter() {
                    self.buffer.extend_from_slice(chunk);
                }
                Ok(true)
            }
            Ok(None) if self.buffer.is_empty() => Ok(false),
            Ok(None) => Err(FrameError::Truncated),
            Err(error) => Err(FrameError::Lost(error)),
        }
    }

    /// Asks the peer to stop sending.
    pub(crate) fn stop(&mut self) {
        let _ = self.stream.stop(0u32.into());
    }
}

/// Writes all `frames` in one call.
pub(crate) async fn write_frames(
    stream: &mut SendStream,
    frames: impl IntoIterator<Item = Bytes>,
) -> Result<(), WriteError> {
    stream.write_all_chunks(&mut framed(frames)).await
}

/// Puts a length prefix in front of each frame.
fn framed(frames: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    for frame in frames {
        chunks.push(length_prefix(&frame));
        chunks.push(frame);
    }
    chunks
}

/// The bytes that precede `frame` on a stream.
pub(crate) fn length_prefix(frame: &[u8]) -> Bytes {
    let len = u32::try_from(frame.len()).expect("frames are bounded far below 4 GiB");
    Bytes::copy_from_slice(&len.to_le_bytes())
}
