//! Prometheus support shared by the proxy and the coordinator, on top of `prometheus-client`.
//!
//! Many values (lock count, Raft lag, undo rows) are read from live state and are absent on some nodes, so each request to
//! `/metrics` fills a fresh [`Scrape`] instead of updating a global registry. Every label must have a bounded set of values.

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, prometheus_text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};
use std::time::Duration;

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
pub use prometheus_client::metrics::counter::Counter;

/// Upper bounds of the latency buckets, in seconds.
const BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0];

/// A histogram of durations with Atone's standard buckets. Clones share their counts.
#[derive(Debug, Clone)]
pub struct Latency(Histogram);

impl Default for Latency {
    fn default() -> Self {
        Self(Histogram::new(BUCKETS))
    }
}

impl Latency {
    /// Records one duration.
    pub fn observe(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

/// The label names and values of one series, in output order.
pub type Labels = Vec<(&'static str, String)>;

/// Builds [`Labels`] from borrowed values.
pub fn labels(pairs: &[(&'static str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| (*name, (*value).to_owned())).collect()
}

/// The metrics for one response to `/metrics`.
///
/// Pass names as they are exported, counters with their `_total`. Help texts take no final period: the encoder adds it. A metric
/// without any series is left out.
#[derive(Default)]
pub struct Scrape(Registry);

impl Scrape {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.gauges(name, help, [(Labels::new(), value)]);
    }

    /// Adds a gauge with one series per label set.
    pub fn gauges(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, u64)>) {
        self.add(name, help, series, ConstGauge::new);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [(Labels::new(), value)]);
    }

    /// Adds a counter with one series per label set.
    pub fn counters(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (Labels, u64)>) {
        // The encoder appends `_total`. Callers write it anyway, so that a search for the exported name finds the code.
        self.add(name.strip_suffix("_total").unwrap_or(name), help, series, ConstCounter::new);
    }

    /// Adds a histogram without labels.
    pub fn histogram(&mut self, name: &str, help: &str, latency: &Latency) {
        self.histograms(name, help, [(Labels::new(), latency)]);
    }

    /// Adds a histogram with one series per label set.
    pub fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, &'a Latency)>,
    ) {
        self.add(name, help, series, |latency| latency.0.clone());
    }

    /// Encodes everything in the text format named by [`CONTENT_TYPE`].
    pub fn encode(&self) -> String {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0).expect("writing to a String cannot fail");
        text
    }

    fn add<V, M: Metric + TypedMetric>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Labels, V)>,
        metric: impl Fn(V) -> M,
    ) {
        let series = series.into_iter().map(|(labels, value)| (labels, metric(value)));
        self.0.register(name, help, Series(series.collect()));
    }
}

/// The series of one metric. Unlike the crate's `Family`, it takes existing metrics and keeps their order.
#[derive(Debug)]
struct Series<M>(Vec<(Labels, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder) -> std::fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_keep_their_released_spelling() {
        let latency = Latency::default();
        for micros in [500, 501, 70_000_000] {
            latency.observe(Duration::from_micros(micros));
        }
        let mut scrape = Scrape::default();
        scrape.histograms("x_seconds", "Duration", [(labels(&[("of", "a\"b")]), &latency)]);
        let text = scrape.encode();
        let bounds: Vec<_> = text.split("le=\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert_eq!(
            bounds.join(" "),
            "0.0005 0.001 0.0025 0.005 0.01 0.025 0.05 0.1 0.25 0.5 1 2.5 5 10 60 +Inf"
        );
        for line in [
            "# TYPE x_seconds histogram",
            "x_seconds_bucket{of=\"a\\\"b\",le=\"0.0005\"} 1",
            "x_seconds_bucket{of=\"a\\\"b\",le=\"0.001\"} 2",
            "x_seconds_bucket{of=\"a\\\"b\",le=\"+Inf\"} 3",
            "x_seconds_sum{of=\"a\\\"b\"} 70.001001",
            "x_seconds_count{of=\"a\\\"b\"} 3",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn counters_end_in_one_total_and_empty_metrics_are_left_out() {
        let mut scrape = Scrape::default();
        scrape.gauges("nothing", "Nothing", []);
        scrape.counter("one_total", "One", 1);
        assert_eq!(scrape.encode(), "# HELP one_total One.\n# TYPE one_total counter\none_total 1\n");
    }
}
