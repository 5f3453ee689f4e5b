//! Compares a command's output over gRPC with its output over frames.
//!
//! Counters, times and ids change between any two runs. The run over gRPC therefore lies between two over frames, and a
//! value must be equal only if those two agree.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The values of an output, each by its path.
pub(super) type Values = BTreeMap<String, String>;

/// Splits a stream of JSON documents into values, and any other text into lines.
pub(super) fn values(label: &str, output: &str) -> Values {
    let documents: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(output).into_iter().collect();
    let documents = documents.unwrap_or_else(|_| output.lines().map(Value::from).collect());
    let mut values = Values::new();
    flatten(label.to_owned(), &Value::Array(documents), &mut values);
    values
}

fn flatten(path: String, value: &Value, into: &mut Values) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, value)| flatten(format!("{path}.{key}"), value, into));
        }
        Value::Array(items) if !items.is_empty() => {
            (0..)
                .zip(items)
                .for_each(|(index, value): (u32, _)| flatten(format!("{path}[{index}]"), value, into));
        }
        _ => drop(into.insert(path, value.to_string())),
    }
}

/// Returns the paths at which `between` differs although `before` and `after` agree.
pub(super) fn differences(before: &Values, between: &Values, after: &Values) -> BTreeSet<String> {
    let differs =
        |path: &&String| before.get(*path) == after.get(*path) && before.get(*path) != between.get(*path);
    before.keys().chain(between.keys()).filter(differs).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(outputs: [&str; 3]) -> Vec<String> {
        let [before, between, after] = outputs.map(|output| values("", output));
        differences(&before, &between, &after).into_iter().collect()
    }

    #[test]
    fn only_values_that_change_anyway_may_differ() {
        assert!(found([r#"{"a":[1],"n":1}"#, r#"{"a":[1],"n":2}"#, r#"{"a":[1],"n":3}"#]).is_empty());
        assert_eq!(found([r#"{"a":[1]}"#, r#"{"a":[2]}"#, r#"{"a":[1]}"#]), ["[0].a[0]"]);
        assert_eq!(found([r#"{"a":1}"#, r#"{"b":1}"#, r#"{"a":1}"#]), ["[0].a", "[0].b"]);
        assert_eq!(found(["one\ntwo", "one", "one\ntwo"]), ["[1]"]);
    }
}
