//! Asks for confirmation before a change that is hard to undo.

use std::io::{self, IsTerminal, Write};

/// Asks the user a yes-or-no question. Without a terminal, the answer is no.
pub fn confirm(question: &str) -> bool {
    let mut response = String::new();
    io::stdin().is_terminal()
        && write!(io::stderr(), "{question} [y/N] ").is_ok()
        && io::stdin().read_line(&mut response).is_ok()
        && matches!(response.trim().to_lowercase().as_str(), "y" | "yes")
}
