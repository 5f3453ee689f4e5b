//! The reference of metrics: a table for each use of `define_metrics!` in the product.
//!
//! The definitions are private to their crates, so this module reads their source. It refuses what it cannot read.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::Table;
use crate::sources;

const PAGE: &str = "docs/metrics.md";
const MACRO: &str = "mooseng_types::define_metrics! {";

/// The files that define metrics, each with the page and the heading of its table.
const DEFINITIONS: [(&str, &str, &str); 8] = [
    ("mooseng-env/src/metrics/process.rs", PAGE, "### Process metrics"),
    ("mooseng-protocol/src/rpc_metrics/export.rs", PAGE, "### Request metrics"),
    ("mooseng-master/src/server/metrics.rs", PAGE, "### Master metrics"),
    ("mooseng-master/src/server/metrics/cluster.rs", PAGE, "### Cluster metrics"),
    ("mooseng-master/src/server/metrics/cells.rs", PAGE, "### Cell metrics"),
    ("mooseng-chunkserver/src/runtime/metrics.rs", PAGE, "### Chunkserver metrics"),
    ("mooseng-client/src/mount/metrics.rs", PAGE, "### Mount metrics"),
    ("mooseng-s3/src/metrics.rs", "docs/s3.md", "## Metrics"),
];

pub(super) fn tables(root: &Path) -> Result<Vec<Table>> {
    let mut tables = Vec::new();
    for path in
        sources::list(root)?.iter().filter(|path| path.starts_with("mooseng-") && path.ends_with(".rs"))
    {
        // A deleted file may still be in git's index.
        let source = fs::read_to_string(root.join(path)).unwrap_or_default();
        let Some(text) = table(&source).with_context(|| format!("read the metrics of {path}"))? else {
            continue;
        };
        let (_, page, heading) =
            DEFINITIONS.into_iter().find(|(file, ..)| file == path).with_context(|| {
                format!("{path} defines metrics: give it a heading in {} and {PAGE}", file!())
            })?;
        tables.push(Table { page, heading, text });
    }
    ensure!(tables.len() == DEFINITIONS.len(), "a file in {} defines no metrics", file!());
    Ok(tables)
}

/// Returns the table of the metrics that a file defines at its top level, if it does.
fn table(source: &str) -> Result<Option<String>> {
    let mut lines = source.lines().skip_while(|line| *line != MACRO);
    if lines.next().is_none() {
        return Ok(None);
    }
    let mut table = String::from("| metric | type | labels | meaning |\n|---|---|---|---|\n");
    for line in lines.take_while(|line| *line != "}").map(str::trim) {
        if !line.is_empty() && !line.starts_with("//") {
            let row = row(line).with_context(|| format!("write each metric on one line: {line}"))?;
            table.push_str(&row);
        }
    }
    Ok(Some(table))
}

/// Converts `ID = Kind "name" [label, label] "help";`.
fn row(definition: &str) -> Option<String> {
    let (_, rest) = definition.split_once(" = ")?;
    let (kind, rest) = rest.split_once(" \"")?;
    let (name, rest) = rest.split_once("\" [")?;
    let (labels, rest) = rest.split_once("] \"")?;
    let help = rest.strip_suffix("\";")?.replace("\\\"", "\"");
    let labels: Vec<String> = labels.split_terminator(", ").map(|label| format!("`{label}`")).collect();
    Some(format!("| `{name}` | {} | {} | {help} |\n", kind.to_lowercase(), labels.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definitions_become_rows_and_other_lines_are_refused() {
        let table_of = |lines: &str| table(&format!("use a;\n{MACRO}\n{lines}\n}}\n"));
        let lines =
            "    A = Gauge \"a\" [] \"One.\";\n    B = Counter \"b\" [x, y] \"A [link](c) \\\"d\\\".\";";
        let rows = "| `a` | gauge |  | One. |\n| `b` | counter | `x`, `y` | A [link](c) \"d\". |\n";
        assert!(table_of(lines).unwrap().unwrap().ends_with(&format!("|---|\n{rows}")));
        assert!(table_of("    A = Gauge \"a\" []\n    \"One.\";").is_err());
        assert_eq!(table("use a;").unwrap(), None);
    }
}
