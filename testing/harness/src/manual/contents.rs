//! Derives the site's table of contents from the index pages, so that the manual has no second one to keep.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::markdown;

/// The pages that precede the chapters. The first is the home page.
const FRONT: [&str; 2] = ["README.md", "docs/README.md"];
/// An index lists the pages of its own directory, under headings.
const INDEXES: [&str; 3] = ["docs/README.md", "docs/design/README.md", "docs/formats/README.md"];

/// Returns mdBook's `SUMMARY.md`. A page appears where an index first links to it.
pub(super) fn summary(pages: &BTreeMap<String, String>) -> Result<String> {
    let entry = |page: &str| {
        let title = markdown::headings(&pages[page]).into_iter().next().unwrap_or_default();
        format!("[{}]({page})\n", capitalized(title.trim_start_matches("Design: ")))
    };
    let mut summary = FRONT.map(entry).concat();
    let mut unlisted: BTreeSet<&str> = pages.keys().map(String::as_str).collect();
    unlisted.retain(|page| !FRONT.contains(page));

    for index in INDEXES {
        let directory = index.trim_end_matches("README.md");
        if unlisted.remove(index) {
            summary.push_str(&format!("\n---\n\n- {}", entry(index)));
        }
        for section in pages[index].split("\n## ").skip(1) {
            summary.push_str(&format!("\n# {}\n\n", section.lines().next().unwrap_or_default()));
            for link in markdown::links(section) {
                let Some(page) = markdown::resolve(index, &link.path) else { continue };
                // The manual's index also lists the pages in the root.
                let name = page.strip_prefix(directory).unwrap_or(&page);
                if !name.contains('/') && unlisted.remove(page.as_str()) {
                    summary.push_str(&format!("- {}", entry(&page)));
                }
            }
        }
    }
    ensure!(unlisted.is_empty(), "add these pages to the README.md of their directory: {unlisted:?}");
    Ok(summary)
}

fn capitalized(title: &str) -> String {
    // A name such as gRPC keeps its spelling.
    let first_word = title.split(' ').next().unwrap_or_default();
    match title.split_at_checked(1) {
        Some((first, rest)) if !first_word.contains(char::is_uppercase) => first.to_uppercase() + rest,
        _ => title.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_is_listed_once_by_the_index_of_its_directory() {
        let pages = [
            ("README.md", "# Home"),
            ("docs/README.md", "# Manual\n\n## Use\n\n[x](a.md#b), [y](a.md), [z](design/c.md)"),
            ("docs/a.md", "# The `a` command"),
            ("docs/design/README.md", "# Design\n\n## Data\n\n[c](c.md)"),
            ("docs/design/c.md", "# Design: chunks"),
            ("docs/formats/README.md", "# Formats"),
        ];
        let mut pages = BTreeMap::from(pages.map(|(path, text)| (path.to_owned(), text.to_owned())));
        let text = summary(&pages).unwrap();
        assert!(text.contains("# Use\n\n- [The a command](docs/a.md)\n\n---"), "{text}");
        assert!(text.contains("# Data\n\n- [Chunks](docs/design/c.md)\n"), "{text}");

        pages.insert("docs/forgotten.md".into(), String::new());
        assert!(summary(&pages).unwrap_err().to_string().contains("docs/forgotten.md"));
    }
}
