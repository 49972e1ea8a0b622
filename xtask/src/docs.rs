//! `cargo xtask docs`: builds the documentation site from `docs/` with mdBook. Also compiles the
//! programs that the site shows to readers who link the crate.

use std::path::{Path, PathBuf};
use std::process::Command;

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

use crate::tool::Tool;
use crate::workspace::{Workspace, run, run_or};
use crate::{check, files};

/// mdBook is built without its web server and file watcher, which saves time.
const MDBOOK: Tool = Tool {
    name: "mdbook",
    version: "0.5.4",
    version_args: &["--version"],
    options: &["--no-default-features", "--features", "search"],
};

/// A test that starts a cluster, because a newer dependency can compile but behave differently.
const CLUSTER_TEST: &str = r#"#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_serves() {
    let cluster = raft_kv::testing::cluster(3).await.unwrap();
    cluster.node(2).client().put("key", "value").await.unwrap();
}
"#;

/// Checks the links and builds the site. Returns the path of its first page.
pub fn build(workspace: &Workspace) -> Result<PathBuf, String> {
    check::links(workspace)?;
    MDBOOK.install(workspace)?;

    let site = workspace.target.join("book");
    let mut mdbook = MDBOOK.command(workspace);
    run_or(
        mdbook.args(["build", "docs", "--dest-dir"]).arg(&site),
        "mdbook failed; its output is above",
    )?;
    Ok(site.join("index.html"))
}

/// Writes the programs of the documentation into a project outside the workspace. Like a reader's
/// project, it uses the packaged crates, the newest versions of their dependencies, and none of the
/// workspace's settings. Returns the command that builds the programs and starts a cluster.
///
/// The project links the prebuilt RocksDB, because compiling it again would take half an hour.
pub fn linked_program(workspace: &Workspace) -> Result<Command, String> {
    let read = |path: &str| files::read(&workspace.root.join(path));
    let block = |page: &str, language: &str, part: &str| {
        let page =
            if page == "README" { "README.md".into() } else { format!("docs/src/{page}.md") };
        let block = code_blocks(&read(&page)?)
            .into_iter()
            .find(|(info, code)| info.starts_with(language) && code.contains(part));
        block.map(|(_, code)| code).ok_or(format!("{page} has no {language} block with {part:?}"))
    };

    let dependencies = [
        block("get-started/link", "toml", "[dependencies]")?,
        block("orchestrate/workers", "toml", "raft-kv-worker")?,
        block("orchestrate/testing", "toml", "[dev-dependencies]")?,
    ];
    let dependencies: String = dependencies.concat().lines().map(without_path).collect();

    // Cargo would apply the workspace's `.cargo/config.toml` to a project below the checkout.
    let project = workspace.cache.join("linked-program");
    let write = |path: &str, text: &str| files::write(&project.join(path), text);
    files::remove(&project)?;
    files::create(&project.join("src/bin"))?;
    files::create(&project.join("tests"))?;

    let package = "[package]\nname = \"manager\"\nedition = \"2024\"\n\n[workspace]\nexclude = [\"packages\"]\n";
    let patches = unpack_packages(workspace, &project.join("packages"))?;
    write("Cargo.toml", &format!("{package}\n{dependencies}\n[patch.crates-io]\n{patches}"))?;
    write("src/main.rs", &block("get-started/link", "rust", "fn main()")?)?;
    write("src/bin/readme.rs", &block("README", "rust", "fn main()")?)?;
    write("src/bin/scheduler.rs", &read("raft-kv/examples/manager/src/main.rs")?)?;
    write("src/listener.rs", &block("get-started/link", "rust", "ClientListener")?)?;
    write("src/tasks.rs", &block("orchestrate/tasks", "rust", "Orchestrator")?)?;
    write("src/worker.rs", &block("orchestrate/workers", "rust", "Agent")?)?;
    let scheduler = block("orchestrate/services", "rust", "controller")?;
    write(
        "src/lib.rs",
        &format!("pub mod listener;\npub mod tasks;\npub mod worker;\n\n{scheduler}"),
    )?;
    write("tests/cluster.rs", CLUSTER_TEST)?;
    write("tests/simulation.rs", &block("orchestrate/testing", "rust", "Simulation")?)?;

    let mut command = workspace.cargo();
    command.current_dir(&project).env("CARGO_TARGET_DIR", workspace.target.join("linked-program"));
    // `cargo xtask` has set this variable from the workspace's settings.
    command.env_remove("AWS_LC_SYS_NO_JITTER_ENTROPY");
    command.args(["test", "--tests", "--config=profile.dev.debug=false", "a_cluster_serves"]);
    Ok(command)
}

/// Changes a line of a manifest so that it asks for a published version instead of a path.
fn without_path(line: &str) -> String {
    match line.split_once(" = { path = ") {
        Some((name, _)) => format!("{name} = \"*\"\n"),
        None => format!("{line}\n"),
    }
}

/// Packages every crate that would be published, and unpacks the packages into `dir`. Returns the
/// lines of a `[patch]` table that substitutes them for the registry's crates.
fn unpack_packages(workspace: &Workspace, dir: &Path) -> Result<String, String> {
    let crates = workspace.published_crates()?;

    let mut cargo = workspace.cargo();
    cargo.args(["package", "--no-verify", "--allow-dirty", "--quiet"]);
    cargo.args(crates.iter().flat_map(|(name, _)| ["--package", name.as_str()]));
    run_or(&mut cargo, "cargo package failed; its output is above")?;

    files::create(dir)?;
    let mut patches = String::new();
    for (name, version) in crates {
        let archive = workspace.target.join(format!("package/{name}-{version}.crate"));
        // The files in a package have a fixed date, which would hide changes from cargo.
        run(Command::new("tar").current_dir(dir).arg("-xzmf").arg(archive))?;
        patches += &format!("{name} = {{ path = {:?} }}\n", dir.join(format!("{name}-{version}")));
    }
    Ok(patches)
}

/// The fenced code blocks of a Markdown file, each with its language.
fn code_blocks(text: &str) -> Vec<(String, String)> {
    let mut blocks: Vec<(String, String)> = vec![];
    let mut is_code = false;
    for event in Parser::new(text) {
        match event {
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(info))) => {
                blocks.push((info.into_string(), String::new()));
                is_code = true;
            }
            Event::Text(part) if is_code => {
                let (_, code) = blocks.last_mut().expect("a block has begun");
                code.push_str(&part);
            }
            _ => is_code = false,
        }
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_blocks_have_a_language() {
        let text =
            "a\n```rust,ignore\nfn a() {\n}\n```\n1. b\n\n   ```toml\n   [c]\n   ```\nd `e`\n";
        let expect = [("rust,ignore", "fn a() {\n}\n"), ("toml", "[c]\n")];
        assert_eq!(
            code_blocks(text),
            expect.map(|(info, code)| (info.to_owned(), code.to_owned()))
        );
    }
}
