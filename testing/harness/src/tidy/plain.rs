//! Rejects three habits that shorten product code at the reader's cost.

use super::Finding;
use super::source::{Tree, is_product_file};
use super::tokens::{Token, after_group, production_tokens, starts_with};

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, source) in tree.rust().filter(|(path, _)| is_product_file(path)) {
        let tokens = production_tokens(source);
        for (index, token) in tokens.iter().enumerate() {
            if let Some(advice) = advice(&tokens[index..]) {
                findings.push(Finding::at(path, token.line, advice));
            }
        }
    }
    findings.dedup();
    findings
}

/// Returns what to write instead, if `tokens` starts with one of the habits.
fn advice(tokens: &[Token<'_>]) -> Option<&'static str> {
    if starts_with(tokens, &["it"]) {
        Some("`it`: name the value after what it is")
    } else if is_filter_without_item(tokens) {
        Some("`.filter(|_| …)` ignores the item: write `if`")
    } else if is_tuple_binding(tokens) {
        Some("`let (a, b) = (x, y);`: bind one name in each statement")
    } else {
        None
    }
}

fn is_filter_without_item(tokens: &[Token<'_>]) -> bool {
    starts_with(tokens, &[".", "filter", "(", "|", "_", "|"])
        || starts_with(tokens, &[".", "filter", "(", "move", "|", "_", "|"])
}

/// A `let … else` or an `if let` may match several values at once, so only a plain statement counts.
fn is_tuple_binding(tokens: &[Token<'_>]) -> bool {
    if !starts_with(tokens, &["let", "("]) {
        return false;
    }
    let after_pattern = after_group(&tokens[1..]);
    starts_with(after_pattern, &["=", "("]) && starts_with(after_group(&after_pattern[1..]), &[";"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, source: &str) -> usize {
        check(&Tree::of(&[(path, source)])).len()
    }

    #[test]
    fn each_habit_is_found_in_product_code_only() {
        for source in [
            "servers.map(|it| it.id)",
            "fn f(it: u8) {}",
            "lease.filter(|_| is_open)",
            "leases.filter(move |_| is_open)",
            "let (a, b) = (f(1), [2]);",
            "let (mut a, (b, c)) =\n    (1, g());",
        ] {
            assert_eq!(count("mooseng-x/src/a.rs", source), 1, "{source}");
            assert_eq!(count("mooseng-x/src/a/tests.rs", source), 0, "{source}");
            assert_eq!(count("testing/x/src/a.rs", source), 0, "{source}");
        }
    }

    #[test]
    fn plain_code_passes() {
        for source in [
            "// it is\nlet item = \"it\";",
            "leases.filter(|(_, lease)| lease.is_open)",
            "let (a, b) = split();",
            "let (a, b) = (1..3).partition(f);",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "if let (Some(a), None) = (x, y) {}",
        ] {
            assert_eq!(count("mooseng-x/src/a.rs", source), 0, "{source}");
        }
    }
}
