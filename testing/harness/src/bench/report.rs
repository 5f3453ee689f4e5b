//! All samples, their medians and spread, as a table and as JSON.

mod costs;

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

pub(crate) use self::costs::Cost;
use self::costs::Costs;
use super::Measurement;
use super::usage::CpuUsage;

/// Name prefixes of figures that count files rather than calls.
const OF_FILES: [&str; 8] = ["untar", "rsync", "find", "ls_l", "git_", "rm_rf", "readdir_", "chmod_"];

/// One measured phase.
#[derive(Debug, Clone, Serialize)]
struct Sample {
    operations: u64,
    seconds: f64,
    /// MB/s for phases that move bytes in bulk, operations or files per second for the others.
    value: f64,
    mean_us: f64,
    p99_us: f64,
    #[serde(flatten)]
    used: CpuUsage,
}

/// The samples of one figure on one target.
#[derive(Debug, Default)]
struct Series(Vec<Sample>);

/// The results of a run.
#[derive(Debug)]
pub(crate) struct Report {
    /// Name and durability, in the order of the rounds.
    targets: Vec<(String, String)>,
    /// Figures in the order in which they were first measured.
    order: Vec<String>,
    samples: BTreeMap<(String, String), Series>,
    costs: Costs,
    memory: BTreeMap<String, (f64, f64)>,
    peaks: BTreeMap<String, Vec<(String, f64)>>,
    idle: BTreeMap<String, Vec<(String, f64)>>,
}

impl Report {
    pub(crate) fn new(targets: Vec<(String, String)>) -> Report {
        Report {
            targets,
            order: Vec::new(),
            samples: BTreeMap::new(),
            costs: Costs::default(),
            memory: BTreeMap::new(),
            peaks: BTreeMap::new(),
            idle: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, target: &str, figure: &str, mut done: Measurement, used: CpuUsage) {
        done.latencies_us.sort_by(f64::total_cmp);
        let seconds = done.time.as_secs_f64().max(1e-9);
        let value = if is_bandwidth(figure) {
            done.bytes as f64 / 1e6 / seconds
        } else {
            done.operations as f64 / seconds
        };
        let count = done.latencies_us.len();
        let mean_us = done.latencies_us.iter().sum::<f64>() / count.max(1) as f64;
        let p99_us = done.latencies_us.get(count * 99 / 100).copied().unwrap_or_default();
        let decimals = decimals(value);
        println!(
            "  {figure:24} {value:12.decimals$} {:7}  {}",
            unit(figure),
            if used.noisy { "noisy" } else { "" }
        );
        if !self.order.iter().any(|known| known == figure) {
            self.order.push(figure.to_owned());
        }
        if is_bandwidth(figure) {
            self.add_processor_time(target, figure, done.bytes, &used);
        }
        let sample = Sample { operations: done.operations, seconds, value, mean_us, p99_us, used };
        self.samples.entry((figure.to_owned(), target.to_owned())).or_default().0.push(sample);
    }

    pub(crate) fn memory(&mut self, target: &str, servers_mib: f64, clients_mib: f64) {
        self.memory.insert(target.to_owned(), (servers_mib, clients_mib));
    }

    /// Records the peak memory of each process of a target.
    pub(crate) fn peaks(&mut self, target: &str, peaks: Vec<(String, f64)>) {
        self.peaks.insert(target.to_owned(), peaks);
    }

    /// Records the idle memory of each process of a target.
    pub(crate) fn idle(&mut self, target: &str, idle: Vec<(String, f64)>) {
        self.idle.insert(target.to_owned(), idle);
    }

    pub(crate) fn print(&self) {
        println!();
        for (name, durability) in &self.targets {
            println!("{name}: {durability}");
        }
        let mut head = format!("{:24} {:7}", "figure", "unit");
        for (name, _) in &self.targets {
            head.push_str(&format!(
                " | {name:>14.14} {:>19} {:>9} {:>9}",
                "[min, max]", "srv us/op", "cli us/op"
            ));
        }
        let others: Vec<&str> = self.targets.iter().skip(1).map(|(name, _)| name.as_str()).collect();
        if !others.is_empty() {
            head.push_str(&format!(" | ratio of each round to {}: median (quartiles)", others.join(" | ")));
        }
        println!("{head}");
        for figure in &self.order {
            println!("{}", self.line(figure));
        }
        self.print_costs();
        for (name, (servers, clients)) in &self.memory {
            println!("{name}: resident memory at the end: servers {servers:.0} MiB, client {clients:.0} MiB");
        }
        for (what, figures) in [("peak resident", &self.peaks), ("idle resident", &self.idle)] {
            for (name, figures) in figures {
                let each: Vec<String> =
                    figures.iter().map(|(part, mib)| format!("{part} {mib:.0}")).collect();
                println!("{name}: {what} memory of each process, MiB: {}", each.join(", "));
            }
        }
    }

    /// Records a cost of a figure's latest sample.
    pub(crate) fn cost(&mut self, target: &str, figure: &str, name: &str, cost: Cost) {
        self.costs.add(target, figure, name, cost);
    }

    fn add_processor_time(&mut self, target: &str, figure: &str, bytes: u64, used: &CpuUsage) {
        let mut parts = Vec::new();
        if used.server_s + used.client_s > 0.0 {
            parts.push(("all daemons", used.server_s + used.client_s));
            parts.push(("mounts", used.client_s));
        }
        // Only MooseNG tells its servers apart.
        if used.chunkserver_s > 0.0 {
            parts.push(("chunkservers", used.chunkserver_s));
            parts.push(("masters", used.server_s - used.chunkserver_s));
        }
        for (part, seconds) in parts {
            self.cost(target, figure, &format!("CPU s/GiB, {part}"), Cost::from(seconds / gib(bytes)));
        }
    }

    fn print_costs(&self) {
        let lines: Vec<String> = self.order.iter().flat_map(|figure| self.costs.lines(figure)).collect();
        if !lines.is_empty() {
            println!("\n{:24} {:44} {:15} {:>9} [min, max]", "figure", "cost", "target", "median");
            println!("{}\n", lines.join("\n"));
        }
    }

    fn line(&self, figure: &str) -> String {
        let mut line = format!("{figure:24} {:7}", unit(figure));
        for (name, _) in &self.targets {
            let Some(series) = self.series(figure, name) else {
                line.push_str(&format!(" | {:>54}", "not measured"));
                continue;
            };
            let (least, most) = series.range();
            let value = series.median(|sample| sample.value);
            let decimals = decimals(value);
            let range = format!("[{least:.0$}, {most:.0$}]", decimals - 1);
            let (server, client) = (
                series.us_per_operation(|used| used.server_s),
                series.us_per_operation(|used| used.client_s),
            );
            let noisy = if series.noisy() > 0 { "~" } else { " " };
            line.push_str(&format!(
                " | {value:>13.decimals$}{noisy} {range:>19} {server:>9.1} {client:>9.1}"
            ));
        }
        for (other, _) in self.targets.iter().skip(1) {
            let ratios = self.ratios(figure, other);
            let quarter =
                |quarters: usize| ratios.get(ratios.len() * quarters / 4).copied().unwrap_or_default();
            if ratios.is_empty() {
                line.push_str(" | -");
            } else {
                line.push_str(&format!(" | {:.2} ({:.2}-{:.2})", quarter(2), quarter(1), quarter(3)));
            }
        }
        line
    }

    /// Returns the per-round ratios of the first target to `other`, sorted.
    fn ratios(&self, figure: &str, other: &str) -> Vec<f64> {
        let first = self.targets.first().and_then(|(first, _)| self.series(figure, first));
        let (Some(first), Some(other)) = (first, self.series(figure, other)) else { return Vec::new() };
        let pairs = first.0.iter().zip(&other.0).filter(|(_, other)| other.value > 0.0);
        let mut ratios: Vec<f64> = pairs.map(|(first, other)| first.value / other.value).collect();
        ratios.sort_by(f64::total_cmp);
        ratios
    }

    /// The figures that were measured, in their order.
    #[cfg(test)]
    pub(crate) fn figures(&self) -> &[String] {
        &self.order
    }

    fn series(&self, figure: &str, target: &str) -> Option<&Series> {
        self.samples.get(&(figure.to_owned(), target.to_owned()))
    }

    pub(crate) fn json(&self) -> Value {
        let targets: Vec<Value> = self
            .targets
            .iter()
            .map(|(name, durability)| {
                let memory = self
                    .memory
                    .get(name)
                    .map(|(servers, clients)| json!({"servers_mib": servers, "clients_mib": clients}));
                let each = |figures: &BTreeMap<String, Vec<(String, f64)>>| {
                    let parts = figures.get(name).into_iter().flatten();
                    parts.map(|(part, mib)| (part.clone(), json!(mib))).collect::<serde_json::Map<_, _>>()
                };
                json!({
                    "name": name, "durability": durability, "memory": memory,
                    "most_mib": each(&self.peaks), "idle_mib": each(&self.idle),
                })
            })
            .collect();
        let figures: Vec<Value> = self.order.iter().map(|figure| self.figure_json(figure)).collect();
        json!({"targets": targets, "figures": figures})
    }

    fn figure_json(&self, figure: &str) -> Value {
        let mut sides = serde_json::Map::new();
        for (name, _) in &self.targets {
            if let Some(series) = self.series(figure, name) {
                let (least, most) = series.range();
                let side = json!({
                    "median": series.median(|sample| sample.value), "least": least, "most": most,
                    "mean_us": series.median(|sample| sample.mean_us), "p99_us": series.median(|sample| sample.p99_us),
                    "server_us_per_op": series.us_per_operation(|used| used.server_s),
                    "client_us_per_op": series.us_per_operation(|used| used.client_s),
                    "noisy": series.noisy(), "samples": series.0,
                });
                sides.insert(name.clone(), side);
            }
        }
        json!({"figure": figure, "unit": unit(figure), "targets": sides, "costs": self.costs.json(figure)})
    }
}

impl Series {
    fn median(&self, of: impl Fn(&Sample) -> f64) -> f64 {
        let mut values: Vec<f64> = self.0.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let at = |index: usize| values.get(index).copied().unwrap_or_default();
        if values.len().is_multiple_of(2) && middle > 0 {
            (at(middle - 1) + at(middle)) / 2.0
        } else {
            at(middle)
        }
    }

    fn range(&self) -> (f64, f64) {
        let values = self.0.iter().map(|sample| sample.value);
        (values.clone().fold(f64::INFINITY, f64::min), values.fold(0.0, f64::max))
    }

    fn us_per_operation(&self, of: impl Fn(&CpuUsage) -> f64) -> f64 {
        self.median(|sample| of(&sample.used) * 1e6 / sample.operations.max(1) as f64)
    }

    fn noisy(&self) -> usize {
        self.0.iter().filter(|sample| sample.used.noisy).count()
    }
}

pub(super) fn gib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

fn decimals(value: f64) -> usize {
    if value < 10.0 { 3 } else { 1 }
}

fn is_bandwidth(figure: &str) -> bool {
    figure.starts_with("seq_")
}

fn unit(figure: &str) -> &'static str {
    if is_bandwidth(figure) {
        "MB/s"
    } else if OF_FILES.iter().any(|start| figure.starts_with(start)) {
        "files/s"
    } else {
        "op/s"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn report_has_medians_and_per_round_ratios() {
        let mut report = Report::new(["a", "b", "c"].map(|name| (name.to_owned(), String::new())).into());
        for (target, counts) in [("a", [300, 100, 200]), ("b", [50, 100, 900]), ("c", [100, 100, 100])] {
            for operations in counts {
                let done = Measurement {
                    operations,
                    bytes: 0,
                    time: Duration::from_secs(1),
                    latencies_us: vec![1.0, 3.0],
                };
                report.add(target, "create_1t", done, CpuUsage { server_s: 0.02, ..CpuUsage::default() });
            }
        }
        let json = report.json();
        let side = &json["figures"][0]["targets"]["a"];
        assert_eq!(
            (side["median"].as_f64(), side["least"].as_f64(), side["most"].as_f64()),
            (Some(200.0), Some(100.0), Some(300.0))
        );
        assert_eq!((side["mean_us"].as_f64(), side["server_us_per_op"].as_f64()), (Some(2.0), Some(100.0)));
        let line = report.line("create_1t");
        assert!(line.ends_with("| 1.00 (0.22-6.00) | 2.00 (1.00-3.00)"), "{line}");
    }
}
