//! Compares the daemons' keys and defaults in the manual with the example files, which unit tests compare with the code.
//!
//! The descriptions of the keys are written by hand, because they link to the rest of the manual.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::manual::markdown;

const PAGE: &str = "docs/config.md";
const DAEMONS: [&str; 3] = ["mooseng-master", "mooseng-chunkserver", "mooseng-mount"];

pub(super) fn check(root: &Path) -> Result<()> {
    let page = fs::read_to_string(root.join(PAGE))?;
    let section = |heading: &str| -> Result<&str> {
        let range =
            markdown::section(&page, heading).with_context(|| format!("{PAGE} lacks \"{heading}\""))?;
        Ok(&page[range])
    };
    for daemon in DAEMONS {
        let example = format!("examples/{daemon}.toml");
        let tables = [section("## Common keys")?, section(&format!("## {daemon}"))?].concat();
        let differences = differences(&tables, &fs::read_to_string(root.join(&example))?)?;
        ensure!(differences.is_empty(), "{PAGE} and {example} differ: {}", differences.join("; "));
    }
    Ok(())
}

fn differences(tables: &str, example: &str) -> Result<Vec<String>> {
    let defaults: toml::Table = example.parse()?;
    let mut documented = documented_keys(tables);
    let mut differences = Vec::new();
    for key in example.lines().filter_map(key_in_example) {
        let Some(shown) = documented.remove(key) else {
            if !tables.contains(&format!("`{key}`")) {
                differences.push(format!("the page lacks `{key}`"));
            }
            continue;
        };
        // A default that is not a TOML value is a description, such as "1/32 of the memory".
        if let Ok(shown) = shown.trim_matches('`').parse::<toml::Value>()
            && let Some(default) = defaults.get(key)
            && shown != *default
        {
            differences.push(format!("the default of `{key}` is {default}, not {shown}"));
        }
    }
    for key in documented.keys() {
        differences.push(format!("the example lacks `{key}`"));
    }
    Ok(differences)
}

/// Returns the keys in the first column of tables, each with the second column.
fn documented_keys(tables: &str) -> BTreeMap<&str, &str> {
    let mut documented = BTreeMap::new();
    for row in tables.lines().filter(|line| line.starts_with("| `")) {
        let mut cells = row.split('|').map(str::trim).skip(1);
        let (Some(keys), Some(default)) = (cells.next(), cells.next()) else { continue };
        for key in keys.split(", ") {
            documented.insert(key.trim_matches('`'), default);
        }
    }
    documented
}

/// Returns the key that a line sets. An example shows a key that has no fixed default in a comment.
fn key_in_example(line: &str) -> Option<&str> {
    let (key, _) = line.trim_start_matches("# ").split_once(" = ")?;
    let is_key = key.chars().all(|character| character.is_ascii_lowercase() || character == '_');
    is_key.then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_keys_and_wrong_defaults_are_found() {
        let tables = "| key | default |\n| `a`, `b` | `\"\"` |\n| `c` | 1/32 of the memory |\n| `d` | 4 |\n";
        let example = "# Set x = 1 here.\na = \"\"\nb = \"\"\n# c = 7\nd = 4\n";
        assert_eq!(differences(tables, example).unwrap(), [""; 0]);
        let changed = example.replace("d = 4", "d = 5\ne = 1").replace("b = \"\"\n", "");
        let expected = ["the default of `d` is 5, not 4", "the page lacks `e`", "the example lacks `b`"];
        assert_eq!(differences(tables, &changed).unwrap(), expected);
    }
}
