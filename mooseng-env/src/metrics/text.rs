//! Encodes samples in the Prometheus text format.

use std::fmt;

use mooseng_types::metrics::{Kind, Samples, Value};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

pub(super) fn encode(samples: Samples) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    let mut text = String::new();
    registry.register_collector(Box::new(Scrape(samples)));
    prometheus_text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Scrape(Samples);

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (metric, series) in self.0.iter() {
            let (name, kind) = match metric.kind {
                // The encoder appends the suffix.
                Kind::Counter => (metric.name.trim_end_matches("_total"), MetricType::Counter),
                Kind::Gauge => (metric.name, MetricType::Gauge),
                Kind::Histogram => (metric.name, MetricType::Histogram),
            };
            let mut family = encoder.encode_descriptor(name, metric.help, None, kind)?;
            for (values, value) in series {
                let labels: Vec<_> =
                    metric.labels.iter().copied().zip(values.iter().map(|value| printable(value))).collect();
                encode_value(family.encode_family(&labels)?, metric.kind, value)?;
            }
        }
        Ok(())
    }
}

/// Spells control characters as `\xHH`. The encoder escapes only the line feed.
fn printable(value: &str) -> String {
    let mut shown = String::with_capacity(value.len());
    for letter in value.chars() {
        match letter.is_control() && letter != '\n' {
            true => shown.push_str(&format!("\\x{:02x}", u32::from(letter))),
            false => shown.push(letter),
        }
    }
    shown
}

fn encode_value(mut encoder: MetricEncoder, kind: Kind, value: &Value) -> fmt::Result {
    match (kind, value) {
        (Kind::Counter, Value::Integer(total)) => encoder.encode_counter::<NoLabelSet, _, u64>(total, None),
        (Kind::Counter, Value::Real(total)) => encoder.encode_counter::<NoLabelSet, _, f64>(total, None),
        (_, Value::Integer(value)) => encoder.encode_gauge(value),
        (_, Value::Real(value)) => encoder.encode_gauge(value),
        (_, Value::Histogram { sum, buckets }) => {
            let count = buckets.iter().map(|(_, count)| count).sum();
            encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
        }
    }
}
