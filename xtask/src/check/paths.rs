//! Finds references to source files that do not exist, in comments and Markdown files.

use super::finding::Finding;

/// Checks the names in backticks in a Rust or Markdown file. A name is checked if it ends in `.rs`,
/// or if it appears in a comment and contains a slash. `files` lists all files in the repository.
pub fn missing(path: &str, text: &str, files: &[String]) -> Vec<Finding> {
    let in_comments = path.ends_with(".rs");
    let mut findings = vec![];

    for (number, line) in text.lines().enumerate() {
        let prose = if in_comments {
            line.split_once("//").map_or("", |(_, comment)| comment)
        } else {
            line
        };

        for name in prose.split('`').skip(1).step_by(2) {
            let is_checked = name.ends_with(".rs") || (in_comments && name.contains('/'));
            if is_checked && is_path(name) && !files.iter().any(|file| refers_to(file, name)) {
                findings.push(Finding::new(
                    path,
                    number + 1,
                    format!("there is no file or module {name}"),
                ));
            }
        }
    }

    findings
}

/// Whether the text has the form of a path to a file or module.
fn is_path(name: &str) -> bool {
    let is_name = |part: &str| part.starts_with(|first: char| first.is_ascii_lowercase());
    name.split('/').all(is_name)
        && !name.contains(|c: char| !(c.is_ascii_alphanumeric() || "/_-.".contains(c)))
}

/// Returns whether `name` refers to `file` or to one of its parent directories. Leading directories
/// and the `.rs` extension may be left out.
fn refers_to(file: &str, name: &str) -> bool {
    file.match_indices(name).any(|(at, _)| {
        let end = &file[at + name.len()..];
        (at == 0 || file[..at].ends_with('/'))
            && (end.is_empty() || end == ".rs" || end.starts_with('/'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_are_found() {
        let files = ["a/src/node/reads.rs", "docs/src/page.md"].map(str::to_owned);
        let found = |path: &str, text: &str| {
            missing(path, text, &files).iter().map(|finding| finding.line).collect::<Vec<_>>()
        };
        let text = "# `node/reads` `src/node` `reads.rs` `src/page.md` `_rk/t/ID` `a/` `x`\n\
                    # `ode/reads`\n\
                    let a = `b/c`;\n\
                    let b = 1; # `write.rs`\n";
        assert_eq!(found("b.rs", &text.replace('#', "//")), [2, 4]);
        assert_eq!(found("b.md", "`kv/range` `node/reads.rs`\n`read.rs`"), [2]);
    }
}
