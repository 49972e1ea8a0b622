//! `cargo xtask check`: project rules that can be checked automatically. It only reads files.

mod finding;
mod imports;
mod links;
mod mutations;
mod paths;
mod properties;
mod rules;
mod source;

use std::fs;
use std::path::Path;

use finding::Finding;

use crate::workspace::{Workspace, run as output};

/// Checks every file of the repository and prints the findings.
pub fn run(workspace: &Workspace) -> Result<(), String> {
    let files = files(&workspace.root)?;
    let mut findings = links::broken(&workspace.root, &files);

    let mut sources = vec![];
    for path in &files {
        let full_path = workspace.root.join(path);
        let bytes = fs::read(&full_path).map_err(crate::files::at(&full_path))?;
        let Ok(text) = String::from_utf8(bytes) else { continue };

        if path.ends_with(".rs") || path.ends_with(".md") {
            findings.extend(paths::missing(path, &text, &files));
        }
        findings.extend(check_file(path, &text));
        if path.ends_with(".rs") {
            sources.push((path.clone(), text));
        }
    }

    findings.extend(imports::check(&sources));
    findings.extend(mutations::undetected(&sources));
    let page = crate::files::read(&workspace.root.join(properties::PAGE))?;
    findings.extend(properties::missing_tests(&page, &sources));

    // Workers run on every machine of a fleet, so they must stay small.
    let worker =
        ["tree", "--package", "raft-kv-worker", "--edges", "normal,build", "--prefix", "none"];
    let dependencies = output(workspace.cargo().args(worker))?;
    for forbidden in ["rocksdb", "quinn", "raft-kv-store"] {
        if dependencies.lines().any(|line| line.starts_with(forbidden)) {
            let text = format!("a worker must not depend on {forbidden}");
            findings.push(Finding::new("raft-kv-server/crates/worker/Cargo.toml", 1, text));
        }
    }

    report(&findings)?;
    println!("check: {} files, {} of them Rust: no problems", files.len(), sources.len());
    Ok(())
}

/// Checks the links in Markdown files and prints the findings.
pub fn links(workspace: &Workspace) -> Result<(), String> {
    report(&links::broken(&workspace.root, &files(&workspace.root)?))
}

fn report(findings: &[Finding]) -> Result<(), String> {
    for finding in findings {
        eprintln!("{}:{}: {}", finding.path, finding.line, finding.text);
    }
    match findings.len() {
        0 => Ok(()),
        count => Err(format!("check found {count} problems, listed above")),
    }
}

/// Runs all rules that apply to one file.
fn check_file(path: &str, text: &str) -> Vec<Finding> {
    let mut findings = rules::text(path, text);
    if path.ends_with(".rs") {
        let code = source::strip(text);
        findings.extend(rules::rust(path, text, &code));
    }
    findings.extend(rules::manifest(path, text));
    findings
}

/// Lists the project's files, relative to `root`. This does not use git, so that it also works in
/// an unpacked source archive.
pub fn files(root: &Path) -> Result<Vec<String>, String> {
    let ignored = crate::files::read(&root.join(".gitignore"))?;
    let ignored: Vec<&str> = ignored.lines().chain(["/.git"]).collect();

    let mut files = Vec::new();
    let mut dirs = vec![String::new()];
    while let Some(dir) = dirs.pop() {
        let full_path = root.join(&dir);
        for entry in fs::read_dir(&full_path).map_err(crate::files::at(&full_path))? {
            let entry = entry.map_err(crate::files::at(&full_path))?;
            let path = format!("{dir}{}", entry.file_name().to_string_lossy());
            if ignored.iter().any(|pattern| matches_pattern(pattern, &path)) {
                continue;
            }

            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push(path + "/");
            } else {
                files.push(path);
            }
        }
    }

    files.sort();
    Ok(files)
}

/// Supports the two forms that our `.gitignore` uses: `/NAME` in the root, and `*SUFFIX` anywhere.
fn matches_pattern(pattern: &str, path: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(ending) => path.ends_with(ending),
        None => pattern.trim_matches('/') == path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the findings for one file with the expected ones, each given by its line and a part
    /// of its text.
    #[track_caller]
    fn check(path: &str, text: &str, expect: &[(usize, &str)]) {
        let actual = check_file(path, text);
        let fits = actual.len() == expect.len()
            && actual
                .iter()
                .zip(expect)
                .all(|(actual, (line, part))| actual.line == *line && actual.text.contains(part));
        assert!(fits, "{path}\n{text}\ngot {actual:#?}\nexpected {expect:?}");
    }

    #[test]
    fn files_are_listed_without_git() {
        let root = tempfile::tempdir().unwrap();
        for path in ["a/target/b.rs", "a/c.profraw", "target/d", "packages/e"] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::write(root.path().join(".gitignore"), include_str!("../../../.gitignore")).unwrap();

        assert_eq!(files(root.path()).unwrap(), [".gitignore", "a/target/b.rs"]);
    }

    #[test]
    fn a_valid_file_has_no_findings() {
        check(
            "raft-kv/src/node/admit.rs",
            "//! Head.\nuse crate::raft::Core;\nuse super::Shell;\n",
            &[],
        );
        check("README.md", "See https://github.com/x/y and https://127.0.0.1:2379.\n", &[]);
    }

    #[test]
    fn violations_are_found() {
        // Ways around the structure of modules and crates.
        check("a/src/a.rs", "//! x\n#[path = \"b.rs\"]\nmod c;\n", &[(2, "#[path]")]);
        check("a/src/a.rs", "//! x\n#[doc(hidden)]\n#[cfg(unix)]\npub mod c;\n", &[(2, "hidden")]);
        let inner = "[dependencies]\n\
                     raft-kv-grpc = 1\n\
                     raft-kv-store = 1\n\
                     [dev-dependencies]\n\
                     raft-kv-net = 1\n";
        check("raft-kv-server/Cargo.toml", inner, &[(3, "public API")]);
        check("raft-kv-server/crates/cli/Cargo.toml", inner, &[(3, "public API")]);

        // Forbidden text.
        check("raft-kv/src/node/a.rs", "use std::fmt;\n", &[(1, "//!")]);
        check("xtask/src/a.rs", "//! x\nfn f() { todo!() }\n", &[(2, "todo!")]);
        check("xtask/src/a.rs", "//! x\n#[ignore = \"flaky\"]\nfn f() {}\n", &[(2, "ignore")]);
        check("xtask/src/a.rs", "//! x\n#[ignore = \"needs root\"]\nfn f() {}\n", &[]);
        check(
            "raft-kv/crates/store/src/a.rs",
            "//! x\nfn f() { std::thread::sleep(d) }\n",
            &[(2, "thread::sleep")],
        );
        check("docs/a.md", concat!("x\nin /ro", "ot/x\n"), &[(2, "only exists on one machine")]);
    }

    #[test]
    fn similar_text_is_accepted() {
        check("a/src/a.rs", "//! x\n// #[path] todo!()\nconst A: &str = \"todo!()\";\n", &[]);
        check("a/src/a.rs", "//! x\n#[doc(hidden)]\npub impl A {}\npub mod c;\n", &[]);
        check("raft-kv/src/member/a.rs", "//! x\nfn f() { std::thread::sleep(d) }\n", &[]);
        check("raft-kv/Cargo.toml", "[dependencies]\nraft-kv-store = 1\n", &[]);
    }
}
