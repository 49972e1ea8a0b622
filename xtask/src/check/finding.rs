//! The result type of all source rules.

/// A violation of a rule, with its location and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The path of the file, relative to the repository.
    pub path: String,
    /// The line number, starting at 1, or 0 if the finding concerns the whole file.
    pub line: usize,
    /// What is wrong and how to fix it.
    pub text: String,
}

impl Finding {
    /// A finding at a line of a file.
    pub fn new(path: &str, line: usize, text: impl Into<String>) -> Self {
        Self { path: path.to_owned(), line, text: text.into() }
    }
}
