//! A request body with a guard, which can end it with an error. The body keeps its length, which
//! `BodyExt::map_frame` would lose.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::BoxError;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// The next part of a body, or its end.
pub type NextFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// Intercepts each read of a body.
pub trait Guard {
    /// Calls `read`, and returns its result or an error.
    fn poll(
        &mut self,
        context: &mut Context,
        read: impl FnOnce(&mut Context) -> NextFrame,
    ) -> NextFrame;

    /// The number of bytes that the guard has read but not returned yet.
    fn held_bytes(&self) -> usize {
        0
    }
}

/// The body `B`, read through the guard `G`.
#[derive(Debug)]
pub struct GuardedBody<B, G>(pub(super) B, pub(super) G);

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin, G: Guard + Unpin> Body
    for GuardedBody<B, G>
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let Self(body, guard) = self.get_mut();
        guard.poll(context, |context| Pin::new(body).poll_frame(context).map_err(Into::into))
    }

    fn is_end_stream(&self) -> bool {
        self.1.held_bytes() == 0 && self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.1.held_bytes() == 0 { self.0.size_hint() } else { SizeHint::new() }
    }
}
