//! Rejects words that earlier versions of the code and the documents used with a meaning of their
//! own. The field's standard terms have replaced them.

use super::finding::Finding;

/// Each retired word or phrase, and what to use instead. It is also found as a part of an
/// identifier, and in the plural.
const RETIRED: &[(&str, &str)] = &[
    ("anew", "again"),
    ("asker", "client or caller"),
    ("believed", "trusted"),
    ("disk short", "low disk space, `disk_low`"),
    ("door", "listener or API"),
    ("meanwhile", "in the meantime, or the name of what happens"),
    ("moving house", "migration"),
    ("patience", "timeout"),
    ("planted", "mutation"),
    ("refusal", "rejection"),
    ("root in force", "active root"),
    ("shut out", "excluded"),
    ("somebody", "the client, member or process"),
    ("spared", "reused"),
    ("whoever", "the client, member or process"),
    ("whom", "the client, member or process"),
];
/// Highest number of uses of `who` in 100,000 words. It is right for people, but not for processes.
const MAX_WHO: usize = 20;
/// Files that may contain the words: the history of changes, and the table above.
const EXEMPT: &[&str] = &["CHANGELOG.md", "xtask/src/check/words.rs"];

/// Finds the retired words in a Rust or Markdown file.
pub fn retired(path: &str, text: &str) -> Vec<Finding> {
    if EXEMPT.contains(&path) {
        return vec![];
    }
    let words = words(text);
    let mut findings = vec![];
    for (at, (line, _)) in words.iter().enumerate() {
        for (phrase, instead) in RETIRED {
            let mut rest = words[at..].iter().map(|(_, word)| *word);
            if phrase.split(' ').all(|part| rest.next().is_some_and(|word| is_form_of(word, part))) {
                findings.push(Finding::new(path, *line, format!("{phrase:?} is retired; use: {instead}")));
            }
        }
    }
    findings
}

fn is_form_of(word: &str, singular: &str) -> bool {
    let (start, end) = word.split_at_checked(singular.len()).unwrap_or(("", ""));
    start.eq_ignore_ascii_case(singular) && (end.is_empty() || end.eq_ignore_ascii_case("s"))
}

/// The words of a text with their lines. Identifiers are split into their words.
fn words(text: &str) -> Vec<(usize, &str)> {
    let mut words = vec![];
    for (number, line) in text.lines().enumerate() {
        for part in line.split(|c: char| !c.is_alphanumeric()).filter(|part| !part.is_empty()) {
            let mut start = 0;
            for (at, pair) in part.as_bytes().windows(2).enumerate() {
                if !pair[0].is_ascii_uppercase() && pair[1].is_ascii_uppercase() {
                    words.push((number + 1, &part[start..=at]));
                    start = at + 1;
                }
            }
            words.push((number + 1, &part[start..]));
        }
    }
    words
}

/// Counts `who` in documents and comments.
#[derive(Default)]
pub struct WhoCount {
    words: usize,
    found: Vec<Finding>,
}

impl WhoCount {
    /// Adds a Rust or Markdown file.
    pub fn add(&mut self, path: &str, text: &str) {
        if EXEMPT.contains(&path) {
            return;
        }
        for (number, line) in text.lines().enumerate() {
            let prose =
                if path.ends_with(".rs") { line.split_once("//").map(|(_, rest)| rest) } else { Some(line) };
            for (_, word) in words(prose.unwrap_or_default()) {
                self.words += 1;
                if word.eq_ignore_ascii_case("who") {
                    let text = "`who` is used too often; name the client, member or process";
                    self.found.push(Finding::new(path, number + 1, text));
                }
            }
        }
    }

    /// All places, if there are too many.
    pub fn findings(self) -> Vec<Finding> {
        if self.found.len() * 100_000 > MAX_WHO * self.words { self.found } else { vec![] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expect: &[(usize, &str)]) {
        let found = retired("a.rs", text);
        let found: Vec<(usize, &str)> =
            found.iter().map(|one| (one.line, one.text.split('"').nth(1).unwrap())).collect();
        assert_eq!(found, expect, "{text}");
    }

    #[test]
    fn retired_words_are_found_in_text_and_identifiers() {
        check("let door_addr = OpenDoors::new(DOOR);", &[(1, "door"); 3]);
        check("// A\n// certificate that is shut\n// out, or shut_out", &[(2, "shut out"), (3, "shut out")]);
        check("Ask whoever is believed.", &[(1, "whoever"), (1, "believed")]);
        check("indoor doorbell belief whomever shut it out renewal", &[]);
        check("préDoor", &[(1, "door")]);
        assert_eq!(retired("CHANGELOG.md", "door"), []);
    }

    #[test]
    fn who_is_rare() {
        let count = |text: &str| {
            let mut count = WhoCount::default();
            count.add("a.md", text);
            count.add("a.rs", "let who = 1; // who\n");
            count.findings().len()
        };
        assert_eq!(count("who"), 2);
        assert_eq!(count(&"word ".repeat(10_000)), 0);
    }
}
