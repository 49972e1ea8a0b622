//! Checks that every test in the list of properties exists.

use std::collections::BTreeSet;

use super::finding::Finding;

/// The list of properties. The last column of each table names the tests.
pub const PAGE: &str = "docs/src/internals/properties.md";

/// Checks the text of [`PAGE`] against `sources`, which are pairs of a file's path and its text.
pub fn missing_tests(page: &str, sources: &[(String, String)]) -> Vec<Finding> {
    let after_fn = sources.iter().flat_map(|(_, text)| text.split("fn ").skip(1));
    let functions: BTreeSet<&str> = after_fn.filter_map(|rest| rest.split('(').next()).collect();

    let mut findings = Vec::new();
    for (line, row) in (1..).zip(page.lines()) {
        let last_column = row.rsplit('|').nth(1).unwrap_or_default();
        for test in
            last_column.split('`').skip(1).step_by(2).filter(|test| !functions.contains(test))
        {
            findings.push(Finding::new(PAGE, line, format!("there is no test {test}")));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_test_is_found() {
        let sources = [("a.rs".to_owned(), "fn kept() {}".to_owned())];
        let findings =
            missing_tests("`text`\n| `a` | `kept` |\n| b | `kept`, `renamed` |", &sources);
        assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.line)), [3]);
    }
}
