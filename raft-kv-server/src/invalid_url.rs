//! The error for a URL in the server's settings that cannot be parsed.

use std::fmt;

/// A URL could not be parsed. The message says which form is expected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InvalidUrl(pub(crate) String);

impl fmt::Display for InvalidUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for InvalidUrl {}
