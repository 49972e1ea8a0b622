//! Collects the license texts of the libraries that are linked into the server, which its packages
//! must include.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::builds::CLI;
use crate::setup::names_in;
use crate::workspace::{Workspace, run};

/// A crate that is linked into the server.
pub struct Component {
    name: String,
    version: String,
    license: String,
    source: PathBuf,
}

/// Returns the third-party crates that are linked into the server.
pub fn linked(workspace: &Workspace) -> Result<Vec<Component>, String> {
    let mut cargo = workspace.cargo();
    cargo.args(["tree", "--locked", "--package", CLI, "--edges", "normal,no-proc-macro"]);
    let tree = run(cargo.args(["--prefix", "none", "--format", "{p}"]))?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();

    let packages = workspace.packages()?;
    let packages = packages.iter().filter(|package| package["source"].is_string());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let components = packages.map(|package| Component {
        name: text(&package["name"]),
        version: text(&package["version"]),
        license: text(&package["license"]).replace(" / ", " OR ").replace('/', " OR "),
        source: Path::new(&text(&package["manifest_path"])).with_file_name(""),
    });
    Ok(components
        .filter(|component| linked.contains(&*format!("{} v{}", component.name, component.version)))
        .collect())
}

/// Returns a list of all components, followed by the text of each distinct license.
pub fn licenses(components: &[Component]) -> String {
    let mut list = String::from("raft-kv contains these libraries:\n\n");
    let mut texts: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();

    for component in components {
        list += &format!("{} {}: {}\n", component.name, component.version, component.license);
        for text in license_texts(&component.source) {
            texts.entry(text.trim().to_owned()).or_default().insert(&component.name);
        }
    }

    for (text, names) in texts {
        let names = names.into_iter().collect::<Vec<_>>().join(", ");
        list += &format!("\n{}\n{names}\n\n{text}\n", "=".repeat(100));
    }
    list
}

/// Reads a crate's license files. Its subdirectories are searched too, because they may contain
/// bundled libraries.
fn license_texts(source: &Path) -> Vec<String> {
    let below =
        names_in(source).into_iter().map(|name| source.join(name)).filter(|path| path.is_dir());
    let mut texts = vec![];
    for dir in std::iter::once(source.to_owned()).chain(below) {
        let named = |starts: &[&str]| -> Vec<String> {
            let is_license =
                |name: &String| starts.iter().any(|start| name.to_uppercase().starts_with(start));
            let names = names_in(&dir).into_iter().filter(is_license);
            names.filter_map(|name| fs::read_to_string(dir.join(name)).ok()).collect()
        };

        let license_files = named(&["LICENSE", "LICENCE", "UNLICENSE", "NOTICE"]);
        texts.extend(if license_files.is_empty() {
            named(&["COPYING", "COPYRIGHT"])
        } else {
            license_files
        });
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn component(version: &str, source: &Path) -> Component {
        let (name, license) = ("a".to_owned(), "MIT".to_owned());
        Component { name, version: version.to_owned(), license, source: source.to_owned() }
    }

    #[test]
    fn each_license_text_is_listed_once() {
        let crate_dir = tempfile::tempdir().unwrap();
        fs::create_dir(crate_dir.path().join("library")).unwrap();
        fs::write(crate_dir.path().join("LICENSE-MIT"), "do what you want\n").unwrap();
        fs::write(crate_dir.path().join("library/COPYING"), "but say our name").unwrap();
        let text =
            licenses(&[component("1.0.0", crate_dir.path()), component("2.0.0", crate_dir.path())]);
        assert!(text.contains("\na 1.0.0: MIT\na 2.0.0: MIT\n"), "{text}");
        assert_eq!(text.matches("do what you want").count(), 1, "{text}");
        assert_eq!(text.matches("but say our name").count(), 1, "{text}");
    }
}
