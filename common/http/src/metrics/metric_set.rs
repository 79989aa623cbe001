//! The metrics of one scrape, and their text in the format OpenMetrics.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;

/// The value of one series.
#[derive(Clone, Debug, PartialEq)]
pub enum MetricValue {
    /// An integer value: a count, or a number of bytes.
    Whole(u64),
    /// A fractional value: seconds, or a ratio.
    Real(f64),
    /// The sum of a histogram, and the upper bound and the count of each bucket.
    Buckets(f64, Vec<(f64, u64)>),
}

impl MetricValue {
    /// Converts milliseconds to a value in seconds.
    pub fn seconds_from_ms(ms: u64) -> Self {
        Self::Real(ms as f64 / 1e3)
    }
}

impl From<u64> for MetricValue {
    fn from(n: u64) -> Self {
        Self::Whole(n)
    }
}

impl From<usize> for MetricValue {
    fn from(n: usize) -> Self {
        Self::Whole(n as u64)
    }
}

impl From<u32> for MetricValue {
    fn from(n: u32) -> Self {
        Self::Whole(n.into())
    }
}

impl From<bool> for MetricValue {
    fn from(is: bool) -> Self {
        Self::Whole(is.into())
    }
}

impl From<f64> for MetricValue {
    fn from(x: f64) -> Self {
        Self::Real(x)
    }
}

type Labels = Vec<(&'static str, String)>;

/// A Prometheus metric family: name, help text, type, and one value for each set of labels.
#[derive(Debug)]
pub struct MetricFamily {
    name: String,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Labels, MetricValue)>,
}

impl MetricFamily {
    /// Sets the value of a metric that has one series without labels.
    pub fn set_value(&mut self, value: impl Into<MetricValue>) {
        self.add_series(&[], value);
    }

    /// Adds a series with these labels. Label values are not escaped, so they must be constants or
    /// numbers, never user input.
    pub fn add_series(
        &mut self,
        labels: &[(&'static str, &str)],
        value: impl Into<MetricValue>,
    ) -> &mut Self {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        self.series.push((labels, value.into()));
        self
    }

    /// Adds a series for each value of one label.
    pub fn set_by_label<L: ToString, V: Into<MetricValue>>(
        &mut self,
        label: &'static str,
        series: impl IntoIterator<Item = (L, V)>,
    ) {
        let labelled = |(of, value): (L, V)| (vec![(label, of.to_string())], value.into());
        self.series.extend(series.into_iter().map(labelled));
    }

    fn encode(&self, value: &MetricValue, to: &mut MetricEncoder<'_>) -> fmt::Result {
        match (self.kind, value) {
            (_, MetricValue::Buckets(sum, buckets)) => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                to.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
            (MetricType::Counter, MetricValue::Whole(n)) => {
                to.encode_counter::<NoLabelSet, _, u64>(n, None)
            }
            (MetricType::Counter, MetricValue::Real(x)) => {
                to.encode_counter::<NoLabelSet, _, u64>(x, None)
            }
            (_, MetricValue::Whole(n)) => to.encode_gauge(&i64::try_from(*n).unwrap_or(i64::MAX)),
            (_, MetricValue::Real(x)) => to.encode_gauge(x),
        }
    }
}

/// The metrics of one scrape.
#[derive(Debug, Default)]
pub struct MetricSet(Vec<MetricFamily>);

impl MetricSet {
    /// Adds a metric that can go up and down.
    pub fn gauge(&mut self, name: impl Into<String>, help: &'static str) -> &mut MetricFamily {
        self.add(name.into(), help, MetricType::Gauge)
    }

    /// Adds a metric that only grows. The encoder appends `_total` to the name.
    pub fn counter(&mut self, name: impl Into<String>, help: &'static str) -> &mut MetricFamily {
        self.add(name.into(), help, MetricType::Counter)
    }

    /// Adds a metric whose values are [`MetricValue::Buckets`].
    pub fn histogram(&mut self, name: impl Into<String>, help: &'static str) -> &mut MetricFamily {
        self.add(name.into(), help, MetricType::Histogram)
    }

    fn add(&mut self, name: String, help: &'static str, kind: MetricType) -> &mut MetricFamily {
        self.0.push_mut(MetricFamily { name, help, kind, series: Vec::new() })
    }

    /// Encodes the metrics as OpenMetrics text, without the final `# EOF` line.
    pub(crate) fn into_text(self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        // Writing to a `String` can't fail.
        let _ = text::encode_registry(&mut text, &registry);
        text
    }
}

impl Collector for MetricSet {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in self.0.iter().filter(|family| !family.series.is_empty()) {
            let mut to = encoder.encode_descriptor(&family.name, family.help, None, family.kind)?;
            for (labels, value) in &family.series {
                family.encode(value, &mut to.encode_family(labels)?)?;
            }
        }
        Ok(())
    }
}
