//! Checks the relative links in Markdown files and in the Prometheus alerts. The target file must
//! exist, and so must the heading that an anchor refers to. Links to other hosts are not followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::finding::Finding;

/// The sources of the documentation site. Other files are not on the site.
const SITE: &str = "docs/src/";
/// The Prometheus alerts. Each alert links to its runbook.
const ALERTS: &str = "raft-kv-server/deploy/monitoring/alerts.yml";

/// The anchors and links in a Markdown file.
#[derive(Default)]
struct Page {
    /// The anchors of its headings, as mdBook and GitHub create them.
    anchors: BTreeSet<String>,
    /// Its links, each with its line.
    links: Vec<(usize, String)>,
}

impl Page {
    fn parse(text: &str) -> Self {
        let mut page = Self::default();
        let mut heading = None;
        let options = Options::ENABLE_TABLES | Options::ENABLE_HEADING_ATTRIBUTES;

        for (event, range) in Parser::new_ext(text, options).into_offset_iter() {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    let line = text[..range.start].matches('\n').count() + 1;
                    page.links.push((line, dest_url.into_string()));
                }
                Event::Start(Tag::Heading { id, .. }) => heading = Some((id, String::new())),
                Event::Text(part) | Event::Code(part) => {
                    if let Some((_, title)) = &mut heading {
                        title.push_str(&part);
                    }
                }
                Event::End(TagEnd::Heading(_)) => {
                    let Some((id, title)) = heading.take() else { continue };
                    page.add_anchor(&id.map_or_else(|| anchor(&title), |id| id.into_string()));
                }
                _ => {}
            }
        }

        page
    }

    /// Collects the runbook links of the alerts, which are relative to the repository's root.
    fn parse_alerts(text: &str) -> Self {
        let link = |(number, line): (usize, &str)| {
            Some((number + 1, format!("../../../{}", line.trim().strip_prefix("runbook: ")?)))
        };
        Self { links: text.lines().enumerate().filter_map(link).collect(), ..Self::default() }
    }

    /// Adds an anchor. If the page already has it, a number is appended, as mdBook does.
    fn add_anchor(&mut self, anchor: &str) {
        let numbered = (1..).map(|number| format!("{anchor}-{number}"));
        let free = std::iter::once(anchor.to_owned())
            .chain(numbered)
            .find(|name| !self.anchors.contains(name));
        self.anchors.extend(free);
    }
}

/// Converts the title of a heading to its anchor.
fn anchor(title: &str) -> String {
    let kept = title.trim().chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect::<String>().to_lowercase()
}

/// Finds the broken links in `files`, which are relative to `root`.
pub fn broken(root: &Path, files: &[String]) -> Vec<Finding> {
    let read = |path: &String| {
        let parse = match path.as_str() {
            ALERTS => Page::parse_alerts,
            _ if path.ends_with(".md") => Page::parse,
            _ => return None,
        };
        Some((path.clone(), parse(&fs::read_to_string(root.join(path)).ok()?)))
    };

    let pages: BTreeMap<String, Page> = files.iter().filter_map(read).collect();

    let mut findings = vec![];
    for (path, page) in &pages {
        for (line, link) in &page.links {
            if let Some(why) = problem(path, link, &pages, |target| root.join(target).exists()) {
                findings.push(Finding::new(
                    path,
                    *line,
                    format!("the link {link} is broken: {why}"),
                ));
            }
        }
    }
    findings
}

/// Returns why `link`, which appears in the file `path`, is broken, or `None` if it works.
fn problem(
    path: &str,
    link: &str,
    pages: &BTreeMap<String, Page>,
    exists: impl Fn(&str) -> bool,
) -> Option<String> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }

    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { path.to_owned() } else { resolve(path, file) };
    if !exists(&target) {
        return Some(format!("{target} does not exist"));
    }

    if path.starts_with(SITE) && !target.starts_with(SITE) {
        return Some(format!(
            "{target} is not on the documentation site; write its path without a link"
        ));
    }

    let page = pages.get(&target)?;
    (!anchor.is_empty() && !page.anchors.contains(anchor))
        .then(|| format!("{target} has no such heading"))
}

/// Resolves `link`, which appears in the file `path`, to a path from the repository's root.
fn resolve(path: &str, link: &str) -> String {
    let mut parts: Vec<&str> = path.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_are_those_of_mdbook() {
        let page = Page::parse(
            "# A `b-c` (d), e_f!\n\n## Same\n\n## Same\n\n## Own {#id}\n\n```\n# code\n```\n",
        );
        let expect = ["a-b-c-d-e_f", "id", "same", "same-1"];
        assert_eq!(page.anchors.iter().map(String::as_str).collect::<Vec<_>>(), expect);
    }

    #[test]
    fn broken_links_are_found() {
        let top = tempfile::tempdir().unwrap();
        let text = "# Top\n[a](b.md#two) [b](#top) [c](../../x.rs) `[d](gone.md)`\n\n\
                    | t |\n|---|\n| [e](gone.md) |\n\n[f](b.md#one) [g](https://example.com/x)\n";
        let alerts = "runbook: docs/src/b.md#two\n  runbook: docs/src/b.md#one\n";

        for (path, text) in [
            ("docs/src/a.md", text),
            ("docs/src/b.md", "# Two\n"),
            ("x.rs", ""),
            ("c.md", "[h](x.rs)"),
            (ALERTS, alerts),
        ] {
            fs::create_dir_all(top.path().join(path).parent().unwrap()).unwrap();
            fs::write(top.path().join(path), text).unwrap();
        }
        let files = ["docs/src/a.md", "docs/src/b.md", "x.rs", "c.md", ALERTS].map(str::to_owned);

        let found = broken(top.path(), &files);
        let findings: Vec<(usize, &str)> = found
            .iter()
            .map(|finding| (finding.line, finding.text.split(' ').nth(2).unwrap()))
            .collect();
        let expect =
            [(2, "../../x.rs"), (6, "gone.md"), (8, "b.md#one"), (2, "../../../docs/src/b.md#one")];
        assert_eq!(findings, expect);
    }
}
