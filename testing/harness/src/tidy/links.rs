//! Checks that relative links in Markdown lead to a file, and to one of its headings if they name one.

use std::collections::{BTreeMap, BTreeSet};

use super::Finding;
use super::source::Tree;
use crate::manual::markdown;

pub(crate) fn check(tree: &Tree) -> Vec<Finding> {
    let anchors: BTreeMap<&str, BTreeSet<String>> =
        tree.ending(".md").map(|(path, text)| (path, markdown::anchors(text))).collect();
    let mut findings = Vec::new();
    for (path, text) in tree.ending(".md") {
        for link in markdown::links(text) {
            let line = text[..link.at.start].matches('\n').count() + 1;
            let Some(target) = markdown::resolve(path, &link.path).filter(|target| tree.has(target)) else {
                findings.push(Finding::at(path, line, format!("broken link to {}", link.path)));
                continue;
            };
            if let Some(anchor) = link.anchor
                && anchors.get(target.as_str()).is_some_and(|known| !known.contains(&anchor))
            {
                findings.push(Finding::at(path, line, format!("{target} has no heading #{anchor}")));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead(text: &str) -> usize {
        check(&Tree::of(&[("docs/a.md", text), ("docs/b.md", "## Part"), ("src/lib.rs", "")])).len()
    }

    #[test]
    fn broken_link_is_rejected() {
        assert_eq!(dead("see [x](c.md) and [`y`](../gone/)"), 2);
        assert_eq!(dead("[b](b.md#other) and [h](#here)"), 2);
        assert_eq!(dead("[out](../../etc)"), 1);
    }

    #[test]
    fn live_links_anchors_and_the_web_pass() {
        assert_eq!(
            dead(
                "# Here\n[b](b.md#part) [l](../src/lib.rs) [`s`](../src) [w](https://example.org/x) [h](#here)"
            ),
            0
        );
    }

    #[test]
    fn code_is_ignored() {
        assert_eq!(dead("```\n[x](c.md)\n```\nand `[x](c.md)`"), 0);
    }
}
