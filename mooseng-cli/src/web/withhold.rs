//! Removes the file system's paths from a reply to a viewer without the token; pure.
//!
//! Findings and errors have paths inside their sentences, and a name may contain any character. The end of a path
//! cannot be found, so every text is cut off where one begins. That also covers the texts of later releases.

use serde_json::Value;

use crate::output;

const WITHHELD: &str = "[path withheld]";
/// The keys whose slashes are in disks, mount points, labels and goals, which are not in the file system.
const EXEMPT: [&str; 3] = ["servers", "clients", "classes"];

pub(super) fn paths(reply: &mut Value) {
    shorten_cell_names(reply);
    let fields = reply.as_object_mut().into_iter().flatten();
    for (_, value) in fields.filter(|(key, _)| !EXEMPT.contains(&key.as_str())) {
        cut_all(value);
    }
}

/// A finding about a cell begins with `cell N (PATH): `, so cutting it at the path would lose all of it. This removes
/// the path from that prefix.
fn shorten_cell_names(reply: &mut Value) {
    let names = |cell: &Value| {
        let short = format!("cell {}", cell["cell"]);
        Some((format!("{short} ({}): ", output::printable(cell["path"].as_str()?)), short))
    };
    let cells: Vec<_> = reply["cells"].as_array().into_iter().flatten().filter_map(names).collect();
    for finding in reply.get_mut("findings").and_then(Value::as_array_mut).into_iter().flatten() {
        shorten(&mut finding["what"], &cells);
    }
    if let Some(headline) = reply.get_mut("headline") {
        shorten(headline, &cells);
    }
}

/// `cells` has the long and the short name of each cell.
fn shorten(sentence: &mut Value, cells: &[(String, String)]) {
    let text = sentence.as_str().unwrap_or_default();
    let shortened =
        cells.iter().find_map(|(long, short)| Some(format!("{short}: {}", text.strip_prefix(long)?)));
    if let Some(shortened) = shortened {
        *sentence = shortened.into();
    }
}

fn cut_all(value: &mut Value) {
    match value {
        Value::String(text) => cut(text),
        Value::Array(items) => items.iter_mut().for_each(cut_all),
        Value::Object(fields) => fields.values_mut().for_each(cut_all),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A path begins with a slash that is not inside a word. The root directory and a chunkserver's disk are no secret.
fn cut(text: &mut String) {
    let is_start = |before: &str| !before.ends_with(char::is_alphanumeric) && before != "disk ";
    let start = text.match_indices('/').map(|(at, _)| at).find(|at| is_start(&text[..*at]));
    if let Some(start) = start
        && text != "/"
    {
        text.replace_range(start.., WITHHELD);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_follows_the_start_of_a_path() {
        let reply = |[quota, leader, file, cell]: [&str; 4]| {
            json!({
                "headline": quota,
                "findings": [{ "what": quota }, { "what": leader }, { "what": "disk /srv/disk of a is full" }],
                "files_at_risk": [{ "file": file }],
                "cells": [{ "cell": 0, "path": "/" }, { "cell": 1, "path": cell }],
                "notes": ["see docs/upgrading.md"],
                "servers": [{ "disks": [{ "path": "/srv/disk" }] }],
            })
        };
        let mut shown = reply([
            "cell 1 (/é): \\x0a): the quota of /é): \\x0a/a b is full",
            "cell 1 (/é): \\x0a): no leader",
            "/a b\nc, in the trash",
            "/é): \n",
        ]);
        paths(&mut shown);
        assert_eq!(
            shown,
            reply(["cell 1: the quota of [path withheld]", "cell 1: no leader", WITHHELD, WITHHELD])
        );
    }
}
