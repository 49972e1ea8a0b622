//! What is linked into the server: an inventory in the format CycloneDX, for tools that look for
//! known vulnerabilities, and the licenses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::release::Release;
use crate::builds::CLI;
use crate::files::write;
use crate::setup::names_in;
use crate::workspace::{Workspace, run};

/// Crates that contain a C or C++ library: the crate, and the repository and the license of the
/// library.
const LIBRARIES: &[(&str, &str, &str)] = &[
    ("librocksdb-sys", "facebook/rocksdb", "Apache-2.0"),
    ("zstd-sys", "facebook/zstd", "BSD-3-Clause"),
    ("tikv-jemalloc-sys", "jemalloc/jemalloc", "BSD-2-Clause"),
    ("aws-lc-sys", "aws/aws-lc", "ISC AND (Apache-2.0 OR ISC)"),
];

/// A crate that is linked into the server.
pub struct Component {
    name: String,
    version: String,
    license: String,
    source: PathBuf,
}

/// The crates that are linked into the server, without those of this repository.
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
    Ok(components.filter(|it| linked.contains(&*format!("{} v{}", it.name, it.version))).collect())
}

/// Writes the inventory. Returns its name.
pub fn inventory(
    release: &Release,
    components: &[Component],
    out: &Path,
) -> Result<String, String> {
    let crates = components
        .iter()
        .map(|it| library(&it.name, &it.version, &it.license, &format!("pkg:cargo/{}", it.name)));
    let libraries = components.iter().filter_map(|component| {
        let (_, repository, license) =
            LIBRARIES.iter().find(|(name, ..)| *name == component.name)?;
        let name = repository.split('/').next_back()?;
        Some(library(
            name,
            &library_version(component)?,
            license,
            &format!("pkg:github/{repository}"),
        ))
    });
    let compiler = run(Command::new("g++").arg("-dumpfullversion"))?;
    let runtime = library(
        "libstdc++",
        &compiler,
        "GPL-3.0-or-later WITH GCC-exception-3.1",
        "pkg:generic/gcc",
    );
    let list = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": { "type": "application", "name": "raft-kv", "version": release.version },
        },
        "components": crates.chain(libraries).chain([runtime]).collect::<Vec<Value>>(),
    });
    let name = format!("raft-kv-{}.cdx.json", release.version);
    write(&out.join(&name), &format!("{list:#}\n"))?;
    Ok(name)
}

fn library(name: &str, version: &str, license: &str, url: &str) -> Value {
    json!({
        "type": "library",
        "name": name,
        "version": version,
        "licenses": [{ "expression": license }],
        "purl": format!("{url}@{}", version.replace('+', "%2B")),
    })
}

/// The version of the library in a crate: a part of the crate's version, or in a header of AWS-LC.
fn library_version(component: &Component) -> Option<String> {
    if let Some((_, version)) = component.version.split_once('+') {
        return version.trim_start_matches("zstd.").split('-').next().map(str::to_owned);
    }
    let header = fs::read_to_string(component.source.join("aws-lc/include/openssl/base.h")).ok()?;
    let (_, version) = header.split_once("AWSLC_VERSION_NUMBER_STRING \"")?;
    version.split('"').next().map(str::to_owned)
}

/// The licenses of all components: a list, then each text once.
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

/// The license files of a crate, which are in its directory and in those of the libraries in it.
fn license_texts(source: &Path) -> Vec<String> {
    let below =
        names_in(source).into_iter().map(|name| source.join(name)).filter(|path| path.is_dir());
    let mut texts = vec![];
    for directory in std::iter::once(source.to_owned()).chain(below) {
        let named = |starts: &[&str]| -> Vec<String> {
            let is_license =
                |name: &String| starts.iter().any(|start| name.to_uppercase().starts_with(start));
            let names = names_in(&directory).into_iter().filter(is_license);
            names.filter_map(|name| fs::read_to_string(directory.join(name)).ok()).collect()
        };
        let found = named(&["LICENSE", "LICENCE", "UNLICENSE", "NOTICE"]);
        texts.extend(if found.is_empty() { named(&["COPYING", "COPYRIGHT"]) } else { found });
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
    fn libraries_have_their_own_versions() {
        let crate_dir = tempfile::tempdir().unwrap();
        let headers = crate_dir.path().join("aws-lc/include/openssl");
        fs::create_dir_all(&headers).unwrap();
        fs::write(headers.join("base.h"), "#define AWSLC_VERSION_NUMBER_STRING \"5.12.0\"\n")
            .unwrap();
        for (version, expect) in [
            ("0.19.0+11.8.1", "11.8.1"),
            ("2.1.3+zstd.1.5.7", "1.5.7"),
            ("0.7.1+5.3.1-0-g81034ce1", "5.3.1"),
            ("0.47.0", "5.12.0"),
        ] {
            assert_eq!(
                library_version(&component(version, crate_dir.path())).as_deref(),
                Some(expect)
            );
        }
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
