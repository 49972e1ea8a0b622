//! A shared value whose fields are hidden from the compiler's analysis of auto traits.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

/// Like `Arc<T>`, but declared to be `Send` and `Sync` rather than inferred.
///
/// Otherwise, the compiler proves both traits for every part of a member, and repeats that proof
/// for each future that holds a client. This takes most of a second for each method of a gRPC
/// service, including in users' programs.
pub(crate) struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
