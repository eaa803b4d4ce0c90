//! The values of one scrape, and their encoding as Prometheus text.

use std::{collections::BTreeMap, fmt};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};
use protocol::Histogram;

/// The names and values of a sample's labels.
pub type Labels<'a> = &'a [(&'static str, &'a str)];

/// The values of all metrics at one moment.
#[derive(Clone, Debug, Default)]
pub struct Samples(BTreeMap<Metric, Vec<Sample>>);

/// What the samples of one metric have in common. They differ in their labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Metric {
    name: &'static str,
    help: &'static str,
}

#[derive(Clone, Debug)]
struct Sample {
    labels: Vec<(&'static str, String)>,
    value: Value,
}

#[derive(Clone, Debug)]
enum Value {
    Gauge(f64),
    Counter(f64),
    Histogram(Box<Histogram>),
}

impl Samples {
    /// Adds a value that can rise and fall.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, labels: Labels, value: f64) {
        self.add(name, help, labels, Value::Gauge(value));
    }

    /// Adds a value that only rises until a restart. `name` must end in `_total`.
    pub fn counter(&mut self, name: &'static str, help: &'static str, labels: Labels, value: f64) {
        // The encoder appends the suffix.
        self.add(name.trim_end_matches("_total"), help, labels, Value::Counter(value));
    }

    /// Adds a histogram of durations, which is encoded in seconds.
    pub fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: Labels,
        value: &Histogram,
    ) {
        self.add(name, help, labels, Value::Histogram(Box::new(*value)));
    }

    fn add(&mut self, name: &'static str, help: &'static str, labels: Labels, value: Value) {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        self.0.entry(Metric { name, help }).or_default().push(Sample { labels, value });
    }

    pub(crate) fn into_text(self) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (Metric { name, help }, samples) in &self.0 {
            let kind = match samples[0].value {
                Value::Gauge(_) => MetricType::Gauge,
                Value::Counter(_) => MetricType::Counter,
                Value::Histogram(_) => MetricType::Histogram,
            };
            let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
            for Sample { labels, value } in samples {
                value.encode(metric.encode_family(labels)?)?;
            }
        }
        Ok(())
    }
}

impl Value {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        match self {
            Self::Gauge(value) => encoder.encode_gauge(value),
            Self::Counter(value) => encoder.encode_counter::<NoLabelSet, _, f64>(value, None),
            Self::Histogram(histogram) => {
                let bounds = Histogram::bounds().map(|bound| bound.as_secs_f64());
                let buckets: Vec<_> = bounds.chain([f64::INFINITY]).zip(histogram.counts).collect();
                let sum = histogram.sum_us as f64 / 1e6;
                let count = histogram.counts.iter().sum();
                encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
            }
        }
    }
}
