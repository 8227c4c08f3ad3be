//! Renders the current metric values as a page for Prometheus to scrape.

use std::fmt::{self, Debug};

use prometheus_client::{
    encoding::{EncodeGaugeValue, EncodeLabelSet, EncodeMetric, MetricEncoder, text::encode},
    metrics::{MetricType, TypedMetric, counter::ConstCounter, gauge::ConstGauge},
    registry::{Metric, Registry},
};

use super::HistogramSample;

/// The labels of one time series, such as `[("status", "UP")]`. Values aren't escaped, so they must be plain names.
pub trait Labels: EncodeLabelSet + Debug + Send + Sync + 'static {}
impl<T: EncodeLabelSet + Debug + Send + Sync + 'static> Labels for T {}

/// The value of a gauge: an integer or a float.
pub trait Number: EncodeGaugeValue + Debug + Send + Sync + 'static {}
impl<T: EncodeGaugeValue + Debug + Send + Sync + 'static> Number for T {}

/// A list of metrics. All names get the prefix `roster_`, and counter names also get the suffix `_total`.
#[derive(Default)]
pub struct Page(Registry);

impl Page {
    /// The content type of the OpenMetrics text format, which Prometheus also reads.
    pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

    pub fn gauge(&mut self, name: &str, help: &str, value: impl Number) {
        self.add(name, help, ConstGauge::new(value));
    }

    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    pub fn histogram(&mut self, name: &str, help: &str, sample: HistogramSample) {
        self.add(name, help, sample);
    }

    pub fn gauges<L: Labels, N: Number>(&mut self, name: &str, help: &str, rows: impl IntoIterator<Item = (L, N)>) {
        let rows = rows.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value)));
        self.add(name, help, Family(rows.collect()));
    }

    pub fn counters<L: Labels>(&mut self, name: &str, help: &str, rows: impl IntoIterator<Item = (L, u64)>) {
        let row = |(labels, value)| (labels, ConstCounter::new(value));
        self.add(name, help, Family(rows.into_iter().map(row).collect()));
    }

    pub fn histograms<L: Labels>(&mut self, name: &str, help: &str, rows: Vec<(L, HistogramSample)>) {
        self.add(name, help, Family(rows));
    }

    fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.add_without_prefix(&format!("roster_{name}"), help, metric);
    }

    pub(super) fn add_without_prefix(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// Returns the page in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0).expect("writing to a string can't fail");
        text
    }
}

/// All time series of one metric. Unlike `prometheus_client`'s `Family`, this type preserves the order of the series.
#[derive(Debug)]
struct Family<L, M>(Vec<(L, M)>);

impl<L: EncodeLabelSet, M: EncodeMetric + TypedMetric> EncodeMetric for Family<L, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}
