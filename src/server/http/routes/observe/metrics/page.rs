//! A page of metric families; the library writes its text.

use std::fmt::Error;

use comb_storage::meters::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Name and text of a label.
pub(super) type Label = (&'static str, String);

/// Samples that one label tells apart.
pub(super) fn by<T: Into<String>>(
    label: &'static str,
    samples: impl IntoIterator<Item = (T, f64)>,
) -> impl Iterator<Item = ([Label; 1], f64)> {
    samples.into_iter().map(move |(text, value)| ([(label, text.into())], value))
}

#[derive(Debug)]
enum Value {
    Counter(f64),
    Gauge(f64),
    /// Sum, count, and how many values were up to each bound.
    Histogram(f64, u64, Vec<(f64, u64)>),
}

impl Value {
    fn kind(&self) -> MetricType {
        match self {
            Value::Counter(_) => MetricType::Counter,
            Value::Gauge(_) => MetricType::Gauge,
            Value::Histogram(..) => MetricType::Histogram,
        }
    }

    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), Error> {
        match self {
            Value::Counter(value) => encoder.encode_counter::<NoLabelSet, f64, f64>(value, None),
            Value::Gauge(value) => encoder.encode_gauge(value),
            Value::Histogram(sum, count, buckets) => {
                encoder.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)
            }
        }
    }
}

/// A family: name, help and samples. All of one kind, and no two with the same labels. Without any it is left out.
#[derive(Debug)]
struct Family(&'static str, &'static str, Vec<(Vec<Label>, Value)>);

/// The page.
#[derive(Debug, Default)]
pub(super) struct Page(Vec<Family>);

impl Page {
    /// Keeps the samples for which `is_visible` accepts the `queue` label, or its absence.
    pub(super) fn retain(&mut self, is_visible: impl Fn(Option<&str>) -> bool) {
        for Family(_, _, samples) in &mut self.0 {
            samples.retain(|(labels, _)| {
                is_visible(labels.iter().find(|(name, _)| *name == "queue").map(|(_, queue)| queue.as_str()))
            });
        }
    }

    /// Adds a label to every sample.
    pub(super) fn label_all(&mut self, label: &Label) {
        self.0.iter_mut().flat_map(|family| &mut family.2).for_each(|(labels, _)| labels.push(label.clone()));
    }

    /// A number that goes up and down.
    pub(super) fn gauge(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.gauges(name, help, [([], value)]);
    }

    /// A number that only grows; `_total` is added to its name.
    pub(super) fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.counters(name, help, [([], value as f64)]);
    }

    /// Gauges that labels tell apart.
    pub(super) fn gauges<L: Into<Vec<Label>>>(
        &mut self,
        name: &'static str,
        help: &'static str,
        samples: impl IntoIterator<Item = (L, f64)>,
    ) {
        let samples = samples.into_iter().map(|(labels, value)| (labels.into(), Value::Gauge(value)));
        self.0.push(Family(name, help, samples.collect()));
    }

    /// Counters that labels tell apart.
    pub(super) fn counters<const N: usize>(
        &mut self,
        name: &'static str,
        help: &'static str,
        samples: impl IntoIterator<Item = ([Label; N], f64)>,
    ) {
        let samples = samples.into_iter().map(|(labels, value)| (labels.to_vec(), Value::Counter(value)));
        self.0.push(Family(name, help, samples.collect()));
    }

    /// A distribution. `unit`: how many of what was noted make one of what is shown.
    pub(super) fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        histogram: &Histogram,
        unit: f64,
    ) {
        let buckets: Vec<(f64, u64)> = histogram
            .buckets()
            .map(|(bound, count)| (bound.map_or(f64::INFINITY, |bound| bound as f64 / unit), count))
            .collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let value = Value::Histogram(histogram.sum() as f64 / unit, count, buckets);
        self.0.push(Family(name, help, vec![(Vec::new(), value)]));
    }

    /// Its text.
    pub(super) fn text(self) -> Result<String, Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

impl Collector for Page {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        for Family(name, help, samples) in &self.0 {
            let Some((_, first)) = samples.first() else { continue };
            let mut family = encoder.encode_descriptor(name, help, None, first.kind())?;
            for (labels, value) in samples {
                value.encode(family.encode_family(labels)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_and_empty_families_left_out() {
        let mut page = Page::default();
        page.gauges("queue_size", "Size.", by("queue", [("a\"b\\c\nd", 2.0)]));
        page.gauges("nothing", "Nothing.", by::<String>("queue", []));
        page.counter("done", "Done.", 3);
        let text = page.text().unwrap();
        assert!(text.contains("queue_size{queue=\"a\\\"b\\\\c\\nd\"} 2.0\n"), "{text}");
        assert!(text.contains("# TYPE done_total counter\ndone_total 3.0\n"), "{text}");
        assert!(!text.contains("nothing"));
    }
}
