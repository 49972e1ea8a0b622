//! Rules for the imports within a crate: files must not form import cycles, and each module of
//! `raft-kv` may import only the modules below it. Tests are not checked.
//!
//! An import is attributed to the file that defines the item, even if the path goes through a
//! re-export. Declaring or re-exporting a submodule therefore does not count as importing it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::finding::Finding;
use super::source::{Token, is_test_file, production, strip};

/// The top-level modules of `raft-kv`, from lowest to highest. Modules that are not listed are
/// below all of these.
const LAYERS: &[&str] = &[
    "threads",
    "member",
    "ca",
    "backup",
    "recovery",
    "requests",
    "alerts",
    "client",
    "archiver",
    "node",
    "orchestration",
    "listener",
    "start",
    "testing",
];

/// The longest chain of re-exports that is followed. A longer chain must be a loop.
const MAX_REEXPORTS: usize = 8;

/// The path of a module or an item, relative to the crate root.
type Path<'a> = Vec<&'a str>;

/// The names and paths that one file refers to.
struct Module<'a> {
    file: &'a str,
    /// The names that `use` declarations introduce, and the paths that they stand for.
    names: BTreeMap<&'a str, Path<'a>>,
    /// The paths in the code, with their lines.
    used: Vec<(usize, Path<'a>)>,
}

/// For each file, the files that it imports, with the line and the item of the first such import.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, (usize, &'a str)>>;

/// Checks the imports in `sources`, which are pairs of a file's path and its text.
pub fn check(sources: &[(String, String)]) -> Vec<Finding> {
    let mut crates: BTreeMap<&str, Vec<(&str, Path, String)>> = BTreeMap::new();
    for (file, text) in sources.iter().filter(|(file, _)| !is_test_file(file)) {
        let Some((package, inner)) = file.split_once("/src/") else { continue };

        // A binary in the same package as a library is a separate crate.
        let has_library =
            || sources.iter().any(|(other, _)| *other == format!("{package}/src/lib.rs"));
        if inner.starts_with("bin/") || (inner == "main.rs" && has_library()) {
            continue;
        }

        let path = inner.trim_end_matches(".rs").split('/').filter(|part| *part != "mod");
        let path = if matches!(inner, "lib.rs" | "main.rs") { vec![] } else { path.collect() };
        crates.entry(package).or_default().push((file, path, strip(text)));
    }

    let graphs = crates.values().map(|files| imports(files));
    graphs.flat_map(|imports| [cycles(&imports), upward(&imports)]).flatten().collect()
}

/// Finds imports from a higher layer of `raft-kv`.
fn upward(imports: &Imports) -> Vec<Finding> {
    let layer = |file: &str| {
        let module = file.strip_prefix("raft-kv/src/")?.split(['/', '.']).next()?;
        LAYERS.iter().position(|layer| *layer == module)
    };

    let mut findings = vec![];
    for (from, imported) in imports.iter().filter(|(from, _)| !from.ends_with("/lib.rs")) {
        for (to, (line, item)) in imported.iter().filter(|(to, _)| layer(to) > layer(from)) {
            let text = format!(
                "{item} is imported from {to}, in a higher module; the order is {LAYERS:?}"
            );
            findings.push(Finding::new(from, *line, text));
        }
    }
    findings
}

/// Finds the import cycles in one crate, shortest first. No file is reported twice.
fn cycles(imports: &Imports) -> Vec<Finding> {
    let mut import_cycles: Vec<Vec<&str>> =
        imports.keys().filter_map(|file| shortest_cycle(imports, file)).collect();
    import_cycles.sort_by_key(Vec::len);

    let mut reported: BTreeSet<&str> = BTreeSet::new();
    import_cycles.retain(|cycle| {
        let is_new = cycle.iter().all(|file| !reported.contains(file));
        if is_new {
            reported.extend(cycle);
        }
        is_new
    });

    import_cycles.iter().map(|cycle| describe_cycle(imports, cycle)).collect()
}

fn describe_cycle(imports: &Imports, cycle: &[&str]) -> Finding {
    let steps: Vec<String> = cycle
        .iter()
        .zip(cycle.iter().cycle().skip(1))
        .map(|(from, to)| {
            let (line, item) = imports[from][to];
            format!("{from}:{line} imports {item} from {to}")
        })
        .collect();

    let line = imports[cycle[0]][cycle[1]].0;
    Finding::new(
        cycle[0],
        line,
        format!(
            "import cycle: {}; move the shared items into the lower file or a new one",
            steps.join(", ")
        ),
    )
}

/// Finds the shortest import cycle through `start`, with a breadth-first search.
fn shortest_cycle<'a>(imports: &Imports<'a>, start: &'a str) -> Option<Vec<&'a str>> {
    let mut reached_from: BTreeMap<&str, &str> = BTreeMap::new();
    let mut queue = VecDeque::from([start]);

    while let Some(file) = queue.pop_front() {
        for next in imports.get(file).into_iter().flat_map(BTreeMap::keys) {
            if *next == start {
                let mut cycle = vec![file];
                while let Some(before) = reached_from.get(cycle[cycle.len() - 1]) {
                    cycle.push(before);
                }
                cycle.reverse();
                return Some(cycle);
            }

            if !reached_from.contains_key(next) {
                reached_from.insert(next, file);
                queue.push_back(next);
            }
        }
    }
    None
}

/// Builds the import graph of one crate from its files, their module paths and their code.
fn imports<'a>(sources: &'a [(&'a str, Path<'a>, String)]) -> Imports<'a> {
    let modules: BTreeMap<Path, Module> =
        sources.iter().map(|(file, path, code)| (path.clone(), read(file, path, code))).collect();

    // An exported macro has a path in the root of the crate, wherever it is defined.
    let is_macro = |name: &str| {
        sources.iter().any(|(.., code)| code.contains(&format!("macro_rules! {name} ")))
    };

    let mut imports = Imports::new();
    for module in modules.values() {
        for (line, path) in &module.used {
            let Some(file) = defining_file(&modules, path, MAX_REEXPORTS) else { continue };
            if file != module.file && !(path.len() == 1 && is_macro(path[0])) {
                let item = path[path.len() - 1];
                imports.entry(module.file).or_default().entry(file).or_insert((*line, item));
            }
        }
    }
    imports
}

/// Returns the file that defines the item at `path`, or `None` if the path names a module or
/// belongs to another crate.
fn defining_file<'a>(
    modules: &BTreeMap<Path<'a>, Module<'a>>,
    path: &[&'a str],
    reexports: usize,
) -> Option<&'a str> {
    let (depth, module) =
        (0..path.len()).rev().find_map(|depth| Some((depth, modules.get(&path[..depth])?)))?;
    match module.names.get(path[depth]) {
        Some(target) => {
            let target = [target, &path[depth + 1..]].concat();
            defining_file(modules, &target, reexports.checked_sub(1)?)
        }
        None => (!modules.contains_key(path)).then_some(module.file),
    }
}

/// Collects the names and paths that `code` refers to. `path` is the module that `file` defines.
fn read<'a>(file: &'a str, path: &[&'a str], code: &'a str) -> Module<'a> {
    let mut module = Module { file, names: BTreeMap::new(), used: vec![] };
    let tokens = production(code);
    let text = |at: usize| tokens.get(at).map_or("", |token| token.text);

    let mut at = 0;
    while at < tokens.len() {
        let before = if at == 0 { "" } else { text(at - 1) };
        if text(at) == "use" && text(at + 1) != "<" {
            let mut items = vec![];
            let (line, reexport) = (tokens[at].line, matches!(before, "pub" | ")"));
            at = use_tree(&tokens, at + 1, &[], &mut items);
            for (name, item) in items {
                let item = absolute(path, &item, tokens[at - 1].modules);
                if !reexport {
                    module.used.push((line, item.clone()));
                }
                module.names.insert(name, item);
            }
        } else if is_word(text(at)) && !matches!(before, "." | "::" | "fn" | "mod" | "'") {
            let first = &tokens[at];
            let mut item = vec![first.text];
            while text(at + 1) == "::" && is_word(text(at + 2)) {
                item.push(text(at + 2));
                at += 2;
            }
            // A single word in lower case is usually a variable.
            if item.len() > 1 || text(at + 1) == "(" || first.text.starts_with(char::is_uppercase) {
                module.used.push((first.line, absolute(path, &item, first.modules)));
            }
            at += 1;
        } else {
            at += 1;
        }
    }

    module
}

/// Parses the `use` tree that starts at token `at`, and adds each name that it declares to `items`.
/// Returns the position after the tree.
fn use_tree<'a>(
    tokens: &[Token<'a>],
    mut at: usize,
    prefix: &[&'a str],
    items: &mut Vec<(&'a str, Path<'a>)>,
) -> usize {
    let text = |at: usize| tokens.get(at).map_or(";", |token| token.text);
    let mut path = prefix.to_vec();
    loop {
        match text(at) {
            "{" => {
                at += 1;
                while !matches!(text(at), "}" | ";") {
                    at = use_tree(tokens, at, &path, items);
                    at += usize::from(text(at) == ",");
                }
                return at + 1;
            }
            "as" => {
                items.push((text(at + 1), path));
                return at + 2;
            }
            "," | "}" | ";" => {
                items.extend(path.last().map(|name| (*name, path.clone())));
                return at;
            }
            "::" => {}
            "self" if !path.is_empty() => {}
            name => path.push(name),
        }
        at += 1;
    }
}

/// Resolves `item` to a path from the crate root. The item appears in the file of the module `own`,
/// nested in `inline` levels of inline modules.
fn absolute<'a>(own: &[&'a str], item: &[&'a str], inline: usize) -> Path<'a> {
    let ups = item.iter().take_while(|part| **part == "super").count();
    let base = match item[0] {
        "crate" => &[],
        _ => &own[..own.len().saturating_sub(ups.saturating_sub(inline))],
    };
    let rest = item.iter().skip_while(|part| matches!(**part, "crate" | "self" | "super"));
    base.iter().chain(rest).copied().collect()
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

#[cfg(test)]
mod tests {

    /// Compares the cycles between files of one module, each given by its name and code, with the
    /// expected findings: file, line, and a part of the text.
    #[track_caller]
    fn check(files: &[(&str, &str)], expect: &[(&str, usize, &str)]) {
        let path = |name: &str| format!("raft-kv/src/{name}");
        let sources: Vec<_> =
            files.iter().map(|(name, code)| (path(name), (*code).to_owned())).collect();
        let findings = super::check(&sources);
        let fits = findings.len() == expect.len()
            && findings.iter().zip(expect).all(|(findings, (name, line, part))| {
                findings.path == path(name)
                    && findings.line == *line
                    && findings.text.contains(part)
            });
        assert!(fits, "got {findings:#?}\nexpected {expect:?}");
    }

    #[test]
    fn cycles_are_found_in_every_form() {
        let a = ("node/a.rs", "\nuse super::b::X;");
        check(&[a, ("node/b.rs", "use crate::node::a::Y;")], &[("node/a.rs", 2, "imports Y from")]);
        check(
            &[a, ("node/b.rs", "use super::{c, a::{self, Y}};")],
            &[("node/a.rs", 2, "imports X from")],
        );
        check(
            &[a, ("node/b.rs", "fn f() { super::a::g() }")],
            &[("node/a.rs", 2, "imports g from")],
        );
        check(
            &[a, ("node/b.rs", "use super::a;\nfn f() { a::g() }")],
            &[("node/a.rs", 2, "b.rs:2")],
        );
        check(&[a, ("node/b.rs", "mod m { use super::super::a::Y; }")], &[("node/a.rs", 2, "Y")]);
        check(
            &[a, ("node/b.rs", "use super::a::Y as Z;\nfn f(z: Z) {}")],
            &[("node/a.rs", 2, "Y")],
        );

        // A module that is a file beside its directory.
        check(
            &[("node/a.rs", "use b::X;"), ("node/a/b.rs", "use super::Y;")],
            &[("node/a.rs", 1, "Y")],
        );
    }

    #[test]
    fn an_import_through_a_reexport_belongs_to_the_file_of_the_item() {
        let parent =
            ("node/mod.rs", "mod a;\nmod b;\npub use a::Y;\npub(crate) use b::{X, Z as W};");
        let a = ("node/a.rs", "use super::W;");
        check(&[parent, a, ("node/b.rs", "use crate::node::Y;")], &[("node/a.rs", 1, "W")]);
        check(&[parent, a, ("node/b.rs", "")], &[]);
    }

    #[test]
    fn a_module_may_declare_and_reexport_its_children() {
        let child = ("node/a.rs", "use super::Parent;");
        check(&[("node/mod.rs", "mod a;\npub use a::X;\nstruct Parent;"), child], &[]);
        check(
            &[("node/mod.rs", "mod a;\npub use a::X;\nstruct Parent { x: X }"), child],
            &[("node/a.rs", 1, "mod.rs:3 imports X from")],
        );
    }

    #[test]
    fn the_shortest_cycle_is_reported() {
        let files = [
            ("node/a.rs", "use super::b::B;"),
            ("node/b.rs", "use super::c::C;"),
            ("node/c.rs", "use super::a::A;\nuse super::d::D;"),
            ("node/d.rs", "use super::c::C;"),
        ];
        check(&files, &[("node/c.rs", 2, "d.rs:1 imports C from")]);
        check(&files[..3], &[("node/a.rs", 1, "c.rs:1 imports A from")]);
        check(&files[..2], &[]);
    }

    #[test]
    fn every_crate_is_checked_by_itself() {
        let found = |files: &[(&str, &str)]| {
            let sources = files.iter().map(|(path, code)| ((*path).to_owned(), (*code).to_owned()));
            super::check(&sources.collect::<Vec<_>>()).len()
        };
        let (main, child) = (("a/src/main.rs", "use b::X;"), ("a/src/b.rs", "use crate::Y;"));
        assert_eq!(found(&[main, child]), 1);
        assert_eq!(found(&[main, (child.0, "macro_rules! m {}\nuse crate::m;")]), 0);
        assert_eq!(found(&[main, child, ("a/src/lib.rs", "")]), 0);
        assert_eq!(found(&[main, ("c/src/b.rs", child.1)]), 0);
    }

    #[test]
    fn modules_import_only_those_below_them() {
        let (low, high) = (("member/a.rs", ""), ("client.rs", ""));
        check(&[low, ("client.rs", "use crate::member::a::X;")], &[]);
        check(
            &[("member/a.rs", "\nuse crate::{types::Id, client::X};"), high],
            &[("member/a.rs", 2, "higher")],
        );
        check(
            &[("member/a.rs", "fn f() { super::super::client::g() }"), high],
            &[("member/a.rs", 1, "higher")],
        );
        check(&[("other.rs", "use crate::member::a::X;"), low], &[("other.rs", 1, "higher")]);
        check(
            &[("member/tests.rs", "use crate::client::X;"), ("lib.rs", "use client::X;"), high],
            &[],
        );
    }

    #[test]
    fn tests_and_local_names_are_free() {
        let a = ("node/a.rs", "use super::b::X;");
        check(&[a, ("node/b.rs", "#[cfg(test)]\nmod tests { use super::super::a::Y; }")], &[]);
        check(&[a, ("node/b.rs", "// super::a::Y\nfn f(a: A) { a.g(); let a = 1; }")], &[]);
        check(
            &[a, ("node/b/tests.rs", "use crate::node::a::Y;"), ("node/b.rs", "mod tests;")],
            &[],
        );
        check(&[a, ("node/b.rs", "pub(in super::a) struct X;")], &[]);
    }
}
