//! Rules for the text of files.

use super::finding::Finding;
use super::source::tokens;

/// Macros that stand for missing code.
const UNWRITTEN: &[&str] = &["todo", "unimplemented"];
/// Directories whose code must not read the clock or sleep, even in tests, because it receives the
/// time as an argument.
const TIMELESS: &[&str] = &[
    "raft-kv/crates/types/",
    "raft-kv/crates/consensus/src/raft/",
    "raft-kv/crates/store/",
    "raft-kv/crates/pki/src/crypto/",
    "raft-kv/crates/engine/",
    "raft-kv/crates/sim/",
];
/// Prefixes of paths that exist on only one machine. They are split so that this file passes its
/// own check.
const MACHINE_PATHS: &[&str] = &[
    concat!("/ro", "ot/"),
    concat!("/ho", "me/"),
    concat!("/wo", "rk/"),
    concat!("/Us", "ers/"),
    concat!("/tmp/", "wt"),
];

/// Rules for the text of any file.
pub fn text(path: &str, text: &str) -> Vec<Finding> {
    let mut findings = vec![];
    for (number, line) in text.lines().enumerate() {
        if let Some(start) = MACHINE_PATHS.iter().find(|start| contains_absolute_path(line, start))
        {
            findings.push(Finding::new(
                path,
                number + 1,
                format!("the path {start}… only exists on one machine"),
            ));
        }
    }
    findings
}

/// Returns whether `line` contains an absolute path that begins with `start`. A match in the middle
/// of a longer path does not count.
fn contains_absolute_path(line: &str, start: &str) -> bool {
    line.match_indices(start).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| {
            c.is_alphanumeric() || matches!(c, '/' | '_' | '-' | '.' | '}' | '~' | '*')
        })
    })
}

/// Rules for Rust source. `code` is the text without comments and strings.
pub fn rust(path: &str, text: &str, code: &str) -> Vec<Finding> {
    let mut findings = vec![];
    if !text.starts_with("//!") {
        findings.push(Finding::new(
            path,
            1,
            "a file must begin with a //! comment that states its purpose",
        ));
    }

    let tokens = tokens(code);
    let says_why = |line: usize| {
        let line = text.lines().nth(line - 1).unwrap_or_default();
        line.contains("= \"needs ") || line.contains("= \"slow\"")
    };
    let timeless = TIMELESS.iter().any(|dir| path.starts_with(dir));

    for (at, window) in tokens.windows(3).enumerate() {
        let [first, second, third] = [window[0].text, window[1].text, window[2].text];
        let line = window[0].line;

        if UNWRITTEN.contains(&first) && second == "!" {
            findings.push(Finding::new(path, line, format!("{first}! marks missing code")));
        }

        if first == "#" && second == "[" && third == "ignore" && !says_why(line) {
            findings.push(Finding::new(
                path,
                line,
                "a test may only be ignored because it is \"slow\" or \"needs …\"",
            ));
        }

        if first == "#" && second == "[" && third == "path" {
            findings.push(Finding::new(
                path,
                line,
                "#[path] hides where a module is; move the file instead",
            ));
        }

        if [first, second, third] == ["doc", "(", "hidden"] {
            let item = tokens[at..]
                .iter()
                .map(|token| token.text)
                .skip_while(|text| !matches!(*text, "pub" | ";" | "{"));
            if !item.take(2).eq(["pub", "impl"]) {
                let text =
                    "a hidden item is still public; make it private, or use an extension trait";
                findings.push(Finding::new(path, line, text));
            }
        }

        if timeless && first == "thread" && second == "::" && third == "sleep" {
            findings.push(Finding::new(
                path,
                line,
                "thread::sleep is not allowed here, because time is an argument",
            ));
        }
    }

    findings
}

/// Checks that the server and the command line use the library's inner crates only in tests.
pub fn manifest(path: &str, text: &str) -> Vec<Finding> {
    if !["raft-kv-server/Cargo.toml", "raft-kv-server/crates/cli/Cargo.toml"].contains(&path) {
        return vec![];
    }

    let (mut findings, mut section) = (vec![], "");
    for (number, line) in text.lines().enumerate() {
        section = if line.starts_with('[') { line } else { section };
        let name = line.split([' ', '.']).next().and_then(|name| name.strip_prefix("raft-kv-"));
        if section != "[dev-dependencies]"
            && name.is_some_and(|name| !["server", "grpc", "worker", "migration"].contains(&name))
        {
            findings.push(Finding::new(
                path,
                number + 1,
                "use the public API of raft-kv instead of an inner crate",
            ));
        }
    }

    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_inside_another_is_ignored() {
        let start = concat!("/ho", "me/");
        assert!(contains_absolute_path(&format!("cd {start}me"), start));
        assert!(!contains_absolute_path(&format!("$XDG{start}me"), start));
        assert!(!contains_absolute_path(&format!("docs{start}page"), start));
    }
}
