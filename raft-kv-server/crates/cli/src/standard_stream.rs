//! The convention that the file name `-` stands for standard input or standard output.

use std::path::Path;

/// The file name that stands for a standard stream.
pub const STANDARD_STREAM: &str = "-";

/// Returns whether a file argument stands for standard input or standard output.
pub fn is_standard_stream(argument: &Path) -> bool {
    argument == Path::new(STANDARD_STREAM)
}
