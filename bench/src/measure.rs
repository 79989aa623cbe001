//! What the benchmarks and their baselines share: the data to write, latencies, and their summary.

use crate::BenchError;
use hdrhistogram::Histogram;
use std::time::{Duration, Instant};

/// 1 MiB without zeros, because a store may treat zeros as holes.
pub(crate) fn pattern() -> Vec<u8> {
    (0..1u32 << 20).map(|i| (i.wrapping_mul(2_654_435_761) >> 11) as u8).collect()
}

/// Latencies in ns.
pub(crate) type Latencies = Histogram<u64>;

/// An empty histogram for latencies in ns.
pub(crate) fn histogram() -> Histogram<u64> {
    // From 100 ns to 100 s, with two significant digits.
    Histogram::new_with_bounds(100, 100_000_000_000, 2).expect("constant bounds are valid")
}

/// The results of one phase, in one run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

impl Sample {
    /// The results of `count` operations that took `elapsed` in total. `micros` has their
    /// latencies.
    pub(crate) fn new(count: u64, elapsed: Duration, micros: &Histogram<u64>) -> Self {
        Self {
            per_s: count as f64 / elapsed.as_secs_f64().max(1e-9),
            p50_us: micros.value_at_quantile(0.5) as f64,
            p99_us: micros.value_at_quantile(0.99) as f64,
        }
    }
}

/// Runs tasks concurrently. Returns their combined results, and the number of calls of each task.
pub(crate) async fn together<F>(
    tasks: impl Iterator<Item = F>,
) -> Result<(Sample, Vec<u64>), BenchError>
where
    F: Future<Output = Result<Latencies, BenchError>> + Send + 'static,
{
    let begun = Instant::now();
    let tasks: Vec<_> = tasks.map(tokio::spawn).collect();
    let (mut sum, mut counts) = (histogram(), Vec::new());
    for task in tasks {
        let latencies = task.await.map_err(|e| BenchError::Worker(e.to_string()))??;
        counts.push(latencies.len());
        sum.add(&latencies).map_err(|e| BenchError::Worker(e.to_string()))?;
    }
    let micros = |quantile| sum.value_at_quantile(quantile) as f64 / 1e3;
    let per_s = sum.len() as f64 / begun.elapsed().as_secs_f64();
    Ok((Sample { per_s, p50_us: micros(0.5), p99_us: micros(0.99) }, counts))
}
