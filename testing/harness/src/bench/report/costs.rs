//! Costs: what a phase takes besides its time, such as processor time or disk traffic.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

/// One measurement of a cost.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Cost {
    pub(crate) value: f64,
    /// The thread or lock that has the cost, where that can differ between rounds.
    pub(crate) source: Option<String>,
}

impl From<f64> for Cost {
    fn from(value: f64) -> Self {
        Self { value, source: None }
    }
}

/// One cost of one figure.
#[derive(Debug)]
struct Row {
    figure: String,
    name: String,
    /// Each target's samples, in ascending order.
    samples: BTreeMap<String, Vec<Cost>>,
}

/// All costs of a run, in the order in which they were first measured.
#[derive(Debug, Default)]
pub(super) struct Costs(Vec<Row>);

impl Costs {
    pub(super) fn add(&mut self, target: &str, figure: &str, name: &str, cost: Cost) {
        let known = self.0.iter().position(|row| row.figure == figure && row.name == name);
        let index = known.unwrap_or(self.0.len());
        if known.is_none() {
            self.0.push(Row { figure: figure.to_owned(), name: name.to_owned(), samples: BTreeMap::new() });
        }
        let samples = self.0[index].samples.entry(target.to_owned()).or_default();
        samples.push(cost);
        samples.sort_by(|left, right| left.value.total_cmp(&right.value));
    }

    /// Returns a line for each cost of a figure and each target: the median round and the range.
    pub(super) fn lines(&self, figure: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for row in self.0.iter().filter(|row| row.figure == figure) {
            for (target, samples) in &row.samples {
                let median = &samples[samples.len() / 2];
                let range = format!("[{:.3}, {:.3}]", samples[0].value, samples[samples.len() - 1].value);
                let source = median.source.as_deref().unwrap_or_default();
                let line = format!(
                    "{figure:24} {:44} {target:15} {:9.3} {range:20} {source}",
                    row.name, median.value
                );
                lines.push(line.trim_end().to_owned());
            }
        }
        lines
    }

    /// Returns the samples of a figure's costs, by name and target.
    pub(super) fn json(&self, figure: &str) -> Value {
        let rows = self.0.iter().filter(|row| row.figure == figure);
        Value::Object(rows.map(|row| (row.name.clone(), json!(row.samples))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_names_the_source_of_the_median_round() {
        let mut costs = Costs::default();
        for (value, source) in [(3.0, "slow"), (1.0, "fast"), (2.0, "usual")] {
            costs.add("a", "write", "thread", Cost { value, source: Some(source.to_owned()) });
        }
        costs.add("a", "read", "thread", Cost::from(9.0));
        let lines = costs.lines("write");
        assert_eq!(lines.len(), 1);
        let words: Vec<&str> = lines[0].split_whitespace().collect();
        assert_eq!(words, ["write", "thread", "a", "2.000", "[1.000,", "3.000]", "usual"]);
        assert_eq!(costs.json("read")["thread"]["a"][0]["value"], 9.0);
    }
}
