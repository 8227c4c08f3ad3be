//! A lock-free histogram of durations. The histogram in `prometheus_client` takes a lock for each observation.

use std::{fmt, time::Duration};

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};

use super::Counter;

/// The inclusive upper bounds of the buckets. An additional overflow bucket counts durations above the last bound.
const BOUNDS_US: [u64; 12] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 5_000_000,
];

#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [Counter; BOUNDS_US.len() + 1],
    sum_us: Counter,
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, Copy, Debug)]
pub struct HistogramSample {
    buckets: [u64; BOUNDS_US.len() + 1],
    sum: Duration,
}

impl Histogram {
    pub fn observe(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.iter().take_while(|bound| micros > **bound).count();
        self.buckets[bucket].increment();
        self.sum_us.add(micros);
    }

    pub fn sample(&self) -> HistogramSample {
        HistogramSample {
            buckets: self.buckets.each_ref().map(Counter::value),
            sum: Duration::from_micros(self.sum_us.value()),
        }
    }
}

impl HistogramSample {
    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

impl TypedMetric for HistogramSample {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for HistogramSample {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = BOUNDS_US.map(|bound| Duration::from_micros(bound).as_secs_f64());
        // The encoder writes `f64::MAX` as `+Inf`.
        let buckets: Vec<_> = bounds.into_iter().chain([f64::MAX]).zip(self.buckets).collect();
        encoder.encode_histogram::<NoLabelSet>(self.sum.as_secs_f64(), self.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Page, *};

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let histogram = Histogram::default();
        for micros in [0, 500, 501, 7_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let mut page = Page::default();
        page.histogram("wait_seconds", "A test", histogram.sample());
        let text = page.encode();
        for line in [
            r#"roster_wait_seconds_bucket{le="0.0005"} 2"#,
            r#"roster_wait_seconds_bucket{le="0.001"} 3"#,
            r#"roster_wait_seconds_bucket{le="5.0"} 3"#,
            r#"roster_wait_seconds_bucket{le="+Inf"} 4"#,
            "roster_wait_seconds_sum 7.001001",
            "roster_wait_seconds_count 4",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is missing in {text}");
        }
    }
}
