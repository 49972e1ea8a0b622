//! Finds mutations that nothing would detect, because no test enables them and they are not in the
//! simulator's list.

use std::collections::BTreeSet;

use super::finding::Finding;
use super::source::{Token, is_test_file, production, strip, tokens};

/// The mutations that `sim --mutation` must detect.
const SIMULATED: &str = "raft-kv/crates/sim/src/mutations.rs";
/// The steps of `cargo xtask test`, some of which enable mutations in real processes.
const STEPS: &str = "xtask/src/steps.rs";

/// Checks the mutations that are declared with `mutations!` in `sources`, which are pairs of a
/// file's path and its text.
pub fn undetected(sources: &[(String, String)]) -> Vec<Finding> {
    let (mut declared, mut enabled) = (vec![], BTreeSet::new());
    for (path, text) in sources {
        let code = strip(text);
        let shipped = if is_test_file(path) || [SIMULATED, STEPS].contains(&path.as_str()) {
            vec![]
        } else {
            production(&code)
        };
        declared.extend(declared_in(&shipped).map(|name| (path, name.line, name.text.to_owned())));

        // A mutation counts as enabled if its name appears outside the shipped code.
        let lines: BTreeSet<usize> = shipped.iter().map(|token| token.line).collect();
        let in_tests = tokens(&code).into_iter().filter(|token| !lines.contains(&token.line));
        enabled.extend(in_tests.map(|token| token.text).filter(is_name).map(str::to_owned));
    }

    if declared.is_empty() {
        return vec![Finding::new("Cargo.toml", 0, "no file declares mutations with `mutations!`")];
    }

    declared.retain(|(.., name)| !enabled.contains(name));
    let text = |name| {
        format!(
            "nothing detects the mutation {name}; enable it in a test, or add it to {SIMULATED}"
        )
    };
    declared.into_iter().map(|(path, line, name)| Finding::new(path, line, text(name))).collect()
}

/// Returns the names that are listed in `mutations! { … }`.
fn declared_in<'a>(tokens: &'a [Token<'a>]) -> impl Iterator<Item = &'a Token<'a>> {
    let start = tokens
        .windows(3)
        .position(|three| three.iter().map(|token| token.text).eq(["mutations", "!", "{"]));
    let list = tokens[start.unwrap_or(tokens.len())..].iter().take_while(|token| token.text != "}");
    list.filter(|token| is_name(&token.text))
}

fn is_name(word: &&str) -> bool {
    word.starts_with(char::is_uppercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of the findings for two mutations, of which a test enables the first.
    fn check(path: &str, text: &str, expect: &[usize]) {
        let declaration = "mutations! {\n/// One.\nSkipA,\nSkipB,\n}";
        let sources =
            [("src/mutation.rs", declaration), ("tests/a.rs", "Mutation::SkipA"), (path, text)];
        let findings = undetected(&sources.map(|(path, text)| (path.to_owned(), text.to_owned())));
        assert_eq!(
            findings.iter().map(|finding| finding.line).collect::<Vec<_>>(),
            expect,
            "{text}"
        );
    }

    #[test]
    fn a_mutation_needs_a_test_or_the_simulator() {
        check("src/a.rs", "fn f() { mutation!(SkipB) }", &[4]);
        check("src/a/tests.rs", "// Mutation::SkipB", &[4]);
        check("src/a/tests.rs", "with(Mutation::SkipB)", &[]);
        check(
            "src/a.rs",
            "#[cfg(test)]\nmod tests {\nconst A: Mutation = Mutation::SkipB;\n}",
            &[],
        );
        check(SIMULATED, "const ALL: [Mutation; 1] = [Mutation::SkipB];", &[]);
        assert_eq!(undetected(&[]).len(), 1);
    }
}
