//! Stops the writes to a client as soon as this member has applied the client's removal.
//!
//! Every response, event and session message passes through here, so no service can send a removed
//! node anything that was written after its removal.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream whose writes fail once `is_removed` returns true.
pub(super) struct UntilRemoved<S, F> {
    pub(super) stream: S,
    pub(super) is_removed: F,
}

impl<S, F: Fn() -> bool> UntilRemoved<S, F> {
    fn check(&self) -> io::Result<()> {
        if (self.is_removed)() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the node was removed"));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin, F: Unpin> AsyncRead for UntilRemoved<S, F> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin, F: Fn() -> bool + Unpin> AsyncWrite for UntilRemoved<S, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn nothing_is_written_after_the_removal() {
        let is_removed = Cell::new(false);
        let mut client = UntilRemoved { stream: Vec::new(), is_removed: || is_removed.get() };
        client.write_all(b"before").await.unwrap();

        is_removed.set(true);
        client.write_all(b"after").await.unwrap_err();
        client.write_vectored(&[IoSlice::new(b"after")]).await.unwrap_err();
        assert_eq!(client.stream, b"before");
    }
}
