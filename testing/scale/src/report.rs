//! The results, as progress lines, a table and JSON.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::options::Options;

/// The figures in the order of their measurement. A name ends with its unit.
#[derive(Debug)]
pub(crate) struct Report {
    start: Instant,
    limit_s: u64,
    phase: &'static str,
    rows: Vec<(&'static str, String, Value)>,
}

impl Report {
    pub(crate) fn new(options: &Options) -> Self {
        let mut report =
            Self { start: Instant::now(), limit_s: options.limit_s, phase: "setup", rows: Vec::new() };
        report.add("binary", options.binary.display().to_string());
        report.add("chunks", options.chunks);
        report.add("servers", options.servers);
        report.add("clients", options.clients);
        report
    }

    pub(crate) fn begin(&mut self, phase: &'static str) {
        self.phase = phase;
        self.progress("begins");
    }

    pub(crate) fn progress(&self, text: &str) {
        eprintln!("[{:7.1}] {}: {text}", self.start.elapsed().as_secs_f64(), self.phase);
    }

    pub(crate) fn add(&mut self, name: &str, value: impl Into<Value>) {
        let value = match value.into() {
            Value::Number(number) if number.is_f64() => {
                json!(number.as_f64().map(|it| (it * 100.0).round() / 100.0))
            }
            value => value,
        };
        self.progress(&format!("{name} {}", shown(&value)));
        self.rows.push((self.phase, name.to_owned(), value));
    }

    /// Adds a time in seconds. `None` means that the limit was reached.
    pub(crate) fn time(&mut self, name: &str, time: Option<Duration>) {
        let missed = json!(format!("not within {} s", self.limit_s));
        self.add(name, time.map_or(missed, |time| json!(time.as_secs_f64())));
    }

    pub(crate) fn table(&self) -> String {
        self.rows
            .iter()
            .map(|(phase, name, value)| format!("{phase:10}{name:30}{}\n", shown(value)))
            .collect()
    }

    pub(crate) fn json(&self) -> Value {
        let mut all = json!({});
        for (phase, name, value) in &self.rows {
            all[phase][name] = value.clone();
        }
        all
    }
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => "unknown".into(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(shown).collect::<Vec<_>>().join(" / "),
        value => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn missed_limit_is_not_a_number() {
        let mut report = Report::new(&Options::parse_from(["scale", "--binary", "b", "--limit-s", "7"]));
        report.begin("loss");
        report.time("first_s", Some(Duration::from_millis(1234)));
        report.time("healthy_s", None);
        assert_eq!(report.json()["loss"], json!({ "first_s": 1.23, "healthy_s": "not within 7 s" }));
        assert!(report.table().ends_with("not within 7 s\n"));
    }
}
