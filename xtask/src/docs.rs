//! `cargo xtask docs`: builds the documentation site from `docs/` with mdBook. Also compiles the
//! programs that the site shows to readers who link the crate.

use std::path::PathBuf;
use std::process::Command;

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag};

use crate::tool::Tool;
use crate::workspace::{Workspace, run_or};
use crate::{check, files};

/// Without the web server and the file watcher.
const MDBOOK: Tool = Tool {
    name: "mdbook",
    version: "0.5.4",
    version_args: &["--version"],
    options: &["--no-default-features", "--features", "search"],
};

/// A newer version of a crate can compile and still behave differently.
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

/// Writes the programs of the documentation into a project of its own, which gets the newest
/// versions of all crates, as that of a reader would. Returns the command that builds them, and
/// starts a cluster.
pub fn linked_program(workspace: &Workspace) -> Result<Command, String> {
    let read = |path: &str| files::read(&workspace.root.join(path));
    let block = |page: &str, language: &str, part: &str| {
        let page =
            if page == "README" { "README.md".into() } else { format!("docs/src/{page}.md") };
        let found = code_blocks(&read(&page)?)
            .into_iter()
            .find(|(info, code)| info.starts_with(language) && code.contains(part));
        found.map(|(_, code)| code).ok_or(format!("{page} has no {language} block with {part:?}"))
    };
    let root = format!("{}/", workspace.root.display());
    let dependencies = [
        block("get-started/link", "toml", "[dependencies]")?,
        block("orchestrate/workers", "toml", "raft-kv-worker")?,
        block("orchestrate/testing", "toml", "[dev-dependencies]")?,
    ];
    let dependencies = dependencies.concat().replace("../raft-kv/", &root);
    let package = "[package]\nname = \"manager\"\nedition = \"2024\"\n\n[workspace]\n";
    let project = workspace.target.join("linked-program");
    let write = |path: &str, text: &str| files::write(&project.join(path), text);
    files::remove(&project)?;
    files::create(&project.join("src/bin"))?;
    files::create(&project.join("tests"))?;
    write("Cargo.toml", &format!("{package}\n{dependencies}"))?;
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
    command.args(["test", "--tests", "--manifest-path"]).arg(project.join("Cargo.toml"));
    command.args(["--config=profile.dev.debug=false", "a_cluster_serves"]);
    Ok(command)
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
