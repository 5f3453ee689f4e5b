//! Metrics: their definitions, the atomic cells that hot paths update, and the samples of one scrape.
//!
//! A crate defines its metrics once, with [`define_metrics!`](crate::define_metrics). Samples can only be added for a
//! definition, and `cargo xtask references` writes the tables in `docs/metrics.md` from the definitions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The most label sets of one metric. It exceeds the number of disks per server and of request kinds times outcomes.
pub const SERIES_MAX: usize = 1024;
/// The longest label value in bytes. Longer ones lose their beginning, since paths differ at the end.
const LABEL_MAX: usize = 255;
/// The buckets of a [`Histogram`]. The last one begins at 2^22 µs, about 4 s.
const BUCKETS: usize = 24;
/// The first bucket that is exported on its own, with the bound 16 µs.
const FIRST_BUCKET: usize = 4;

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A total since the process started. Its name ends in `_total`.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution of durations.
    Histogram,
}

/// The definition of a metric.
#[derive(PartialEq, Eq, Debug)]
pub struct Metric {
    /// The full name.
    pub name: &'static str,
    /// The type.
    pub kind: Kind,
    /// The names of its labels.
    pub labels: &'static [&'static str],
    /// The description, for the endpoint and the manual.
    pub help: &'static str,
}

/// Defines a private static for each metric. With a leading `NAME:`, tests also get a list of all of them under that name.
#[macro_export]
macro_rules! define_metrics {
    ($($id:ident = $kind:ident $name:literal [$($label:ident),*] $help:literal;)*) => {
        $(static $id: $crate::metrics::Metric = $crate::metrics::Metric {
            name: $name,
            kind: $crate::metrics::Kind::$kind,
            labels: &[$(stringify!($label)),*],
            help: $help,
        };)*
    };
    ($all:ident: $($id:ident = $kind:ident $name:literal [$($label:ident),*] $help:literal;)*) => {
        $crate::define_metrics! { $($id = $kind $name [$($label),*] $help;)* }
        #[cfg(test)]
        static $all: &[&$crate::metrics::Metric] = &[$(&$id),*];
    };
}

/// Returns the table of metrics as the manual must show it.
#[must_use]
pub fn manual_table(metrics: &[&Metric]) -> String {
    let row = |metric: &&Metric| {
        let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let kind = format!("{:?}", metric.kind).to_lowercase();
        format!("| `{}` | {kind} | {} | {} |\n", metric.name, labels.join(", "), metric.help)
    };
    format!(
        "| metric | type | labels | meaning |\n|---|---|---|---|\n{}",
        metrics.iter().map(row).collect::<String>()
    )
}

/// Returns the first table after a heading of a Markdown text.
#[must_use]
pub fn table_under(text: &str, heading: &str) -> String {
    let section = text.lines().skip_while(|line| *line != heading);
    let rows = section.skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    rows.flat_map(|line| [line, "\n"]).collect()
}

/// A total that any thread may increase.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Creates a counter at zero.
    #[must_use]
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Adds to the total.
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Relaxed);
    }

    /// Returns the total.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A distribution of durations that any thread may add to. Bucket `i` counts those below 2^i µs that no earlier bucket
/// counts, and the last counts the rest.
#[derive(Debug, Default)]
pub struct Histogram {
    total_ns: Counter,
    buckets: [Counter; BUCKETS],
}

impl Histogram {
    /// Records a duration.
    pub fn record(&self, took: Duration) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.total_ns.add(ns);
        let bucket = (u64::BITS - (ns / 1000).leading_zeros()) as usize;
        self.buckets[bucket.min(BUCKETS - 1)].add(1);
    }

    /// Returns the current distribution.
    #[must_use]
    pub fn value(&self) -> Value {
        Value::histogram(
            &self.buckets.each_ref().map(Counter::get),
            Duration::from_nanos(self.total_ns.get()),
        )
    }
}

/// The value of a sample.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// A whole number.
    Integer(u64),
    /// Any other number.
    Real(f64),
    /// A distribution of durations.
    Histogram {
        /// Their sum in seconds.
        sum: f64,
        /// Each bucket's upper bound in seconds, and its own count. The last bound is infinite.
        buckets: Vec<(f64, u64)>,
    },
}

impl Value {
    /// Converts buckets that are laid out as in a [`Histogram`].
    #[must_use]
    pub fn histogram(below_us: &[u64], total: Duration) -> Self {
        let count = |from: usize, to: usize| below_us.iter().take(to).skip(from).sum();
        // The first exported bucket also counts all that are below it, and the last all that are above it.
        let bucket = |i: usize| match i {
            _ if i == BUCKETS - 1 => (f64::INFINITY, count(i, usize::MAX)),
            _ => (f64::from(1 << i) / 1e6, count(if i == FIRST_BUCKET { 0 } else { i }, i + 1)),
        };
        Self::Histogram { sum: total.as_secs_f64(), buckets: (FIRST_BUCKET..BUCKETS).map(bucket).collect() }
    }
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<u32> for Value {
    fn from(value: u32) -> Self {
        Self::Integer(value.into())
    }
}

impl From<usize> for Value {
    fn from(value: usize) -> Self {
        Self::Integer(value as u64)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for Value {
    fn from(value: f64) -> Self {
        Self::Real(value)
    }
}

impl From<Duration> for Value {
    fn from(value: Duration) -> Self {
        Self::Real(value.as_secs_f64())
    }
}

/// The samples of one metric, by label values.
pub type Series = BTreeMap<Vec<String>, Value>;

/// The samples of one scrape.
#[derive(Debug, Default)]
pub struct Samples {
    metrics: BTreeMap<&'static str, (&'static Metric, Series)>,
}

impl Samples {
    /// Sets a sample. `labels` are the values of the metric's labels, in order. Samples beyond [`SERIES_MAX`] are
    /// dropped.
    pub fn set(&mut self, metric: &'static Metric, labels: &[&str], value: impl Into<Value>) {
        debug_assert_eq!(labels.len(), metric.labels.len(), "the labels of {}", metric.name);
        let (_, series) = self.metrics.entry(metric.name).or_insert_with(|| (metric, Series::new()));
        let shortened = |label: &&str| {
            label[label.ceil_char_boundary(label.len().saturating_sub(LABEL_MAX))..].to_owned()
        };
        if series.len() < SERIES_MAX {
            series.insert(labels.iter().map(shortened).collect(), value.into());
        }
    }

    /// Returns the metrics that have samples, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&'static Metric, &Series)> {
        self.metrics.values().map(|(metric, series)| (*metric, series))
    }

    /// Returns a sample.
    #[must_use]
    pub fn get(&self, name: &str, labels: &[&str]) -> Option<&Value> {
        let (_, series) = self.metrics.get(name)?;
        series.iter().find(|(values, _)| *values == labels).map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    define_metrics! {
        METRICS:
        FILL = Gauge "fill_bytes" [disk] "How full.";
    }

    #[test]
    fn durations_fall_below_their_bucket_bound() {
        let histogram = Histogram::default();
        for us in [0, 15, 16, 1000, 5_000_000] {
            histogram.record(Duration::from_micros(us));
        }
        let Value::Histogram { sum, mut buckets } = histogram.value() else { panic!() };
        buckets.retain(|(_, count)| *count > 0);
        assert_eq!(buckets, [(16e-6, 2), (32e-6, 1), (1024e-6, 1), (f64::INFINITY, 1)]);
        assert!((sum - 5.001_031).abs() < 1e-9);
    }

    #[test]
    fn labels_are_bounded_in_number_and_length() {
        let mut samples = Samples::default();
        samples.set(&FILL, &[&format!("{}/17", "é".repeat(300))], 7u64);
        samples.set(&FILL, &[&format!("{}/2", "é".repeat(300))], 8u64);
        for disk in 0..2 * SERIES_MAX {
            samples.set(&FILL, &[&disk.to_string()], disk);
        }
        let (_, series) = samples.iter().next().unwrap();
        assert_eq!(series.len(), SERIES_MAX);
        assert_eq!(
            samples.get("fill_bytes", &[&format!("{}/17", "é".repeat(126))]),
            Some(&Value::Integer(7))
        );
        assert!(series.keys().all(|labels| labels[0].len() <= LABEL_MAX));
    }

    #[test]
    fn manual_with_an_extra_row_differs() {
        let table = manual_table(METRICS);
        assert!(table.ends_with("| `fill_bytes` | gauge | `disk` | How full. |\n"));
        assert_eq!(table_under(&format!("| x |\n\n## A\n\ntext\n\n{table}\n| y |"), "## A"), table);
        assert_ne!(table_under(&format!("## A\n{table}| `gone` |\n"), "## A"), table);
    }
}
