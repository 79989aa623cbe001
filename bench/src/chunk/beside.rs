//! Compares two clusters, alternating between them: shows what a setting costs, or what another
//! version gains.
//!
//! Each run measures both clusters. Which one is first changes from run to run. A ratio is the
//! median of all runs' ratios.

use super::outcome::JUDGED_DEPTH;
use super::{Operation, Outcome, Plan, run};
use crate::BenchError;
use crate::report::{Bar, Limit, Report, Row, ToReport, median};
use ebb_client::FileSystem;
use ebb_rpc::Credential;
use serde::Serialize;

/// One of the two clusters.
#[derive(Clone, Debug)]
pub struct Side {
    /// The cluster's file system.
    pub fs: FileSystem,
    /// The cluster's key.
    pub key: Credential,
    /// Copies of dirty data in this cluster.
    pub replicas: u32,
}

/// One row of both clusters.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Pair {
    /// The operation, as in the rows of one cluster.
    pub operation: &'static str,
    /// Bytes of a request.
    pub size_bytes: u64,
    /// Requests in flight.
    pub depth: u32,
    /// Requests per second of this cluster, as a median.
    pub iops: f64,
    /// Requests per second of the other cluster.
    pub other_iops: f64,
    /// Median latencies of this cluster and the other, µs.
    pub p50_us: [f64; 2],
    /// Median of all runs' ratios, this / other.
    pub ratio: f64,
    /// The ratio of each run.
    pub ratio_runs: Vec<f64>,
    /// The limit of the ratio, if two copies are compared with one.
    pub bar: Option<Bar>,
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Beside {
    /// Number of runs.
    pub runs: u32,
    /// Copies of dirty data in this cluster, and in the other.
    pub replicas: [u32; 2],
    /// All rows.
    pub pairs: Vec<Pair>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// Runs the plan on both clusters, in turns.
pub async fn beside(
    this: &Side,
    other: &Side,
    plan: &Plan,
    progress: impl Fn(&str),
) -> Result<Beside, BenchError> {
    let mut outcomes: [Vec<Outcome>; 2] = Default::default();
    for n in 0..plan.runs {
        let order = if n % 2 == 0 { [0, 1] } else { [1, 0] };
        for side in order {
            let (name, cluster) = [("this cluster", this), ("the other", other)][side];
            progress(&format!("run {} of {}: {name}", n + 1, plan.runs));
            let one = Plan { runs: 1, baseline: None, key: cluster.key.clone(), ..plan.clone() };
            outcomes[side].push(run(&cluster.fs, &one, &progress).await?);
        }
    }
    Ok(paired(&outcomes, [this.replicas, other.replicas]))
}

fn paired(outcomes: &[Vec<Outcome>; 2], replicas: [u32; 2]) -> Beside {
    let mut all = Beside { runs: outcomes[0].len() as u32, replicas, ..Beside::default() };
    for note in outcomes.iter().flatten().flat_map(|o| &o.notes) {
        if !all.notes.contains(note) {
            all.notes.push(note.clone());
        }
    }
    let rows = outcomes[0].first().map_or(&[][..], |o| &o.rows);
    for (i, row) in rows.iter().enumerate() {
        let of = |side: usize| outcomes[side].iter().filter_map(move |o| o.rows.get(i));
        let medians = |side: usize, what: fn(&super::Record) -> f64| {
            median(&of(side).map(what).collect::<Vec<_>>())
        };
        let ratio_runs: Vec<f64> = of(0)
            .zip(of(1))
            .filter(|(_, other)| other.iops > 0.0)
            .map(|(this, other)| this.iops / other.iops)
            .collect();
        let ratio = median(&ratio_runs);
        // On one machine two copies are twice the work.
        let judged = replicas == [2, 1]
            && row.operation == Operation::Write.name()
            && row.depth >= JUDGED_DEPTH
            && !ratio_runs.is_empty();
        all.pairs.push(Pair {
            operation: row.operation,
            size_bytes: row.size_bytes,
            depth: row.depth,
            iops: medians(0, |r| r.iops),
            other_iops: medians(1, |r| r.iops),
            p50_us: [medians(0, |r| r.p50_us), medians(1, |r| r.p50_us)],
            ratio,
            ratio_runs,
            bar: judged.then(|| Limit::at_least(0.45).judge(ratio)),
        });
    }
    all
}

impl ToReport for Beside {
    fn to_report(&self) -> Report {
        let row = |p: &Pair| {
            Row::default()
                .text("operation", p.operation)
                .count("bytes", p.size_bytes)
                .count("depth", p.depth)
                .number("IOPS", p.iops)
                .number("other's IOPS", p.other_iops)
                .number("p50 µs", p.p50_us[0])
                .number("other's p50 µs", p.p50_us[1])
                .number("ratio", p.ratio)
                .runs("ratio of each run", &p.ratio_runs)
                .limit("limit", p.bar.as_ref())
        };
        let [this, other] = self.replicas;
        let title = format!("copies of dirty data: {this}; the other cluster: {other}");
        let rows = self.pairs.iter().map(row).collect();
        Report { title: Some(title), rows, notes: self.notes.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Record;
    use super::*;

    fn outcome(iops: &[f64]) -> Outcome {
        let row = |(i, iops): (usize, &f64)| Record {
            operation: Operation::Write.name(),
            size_bytes: 4096 << i,
            depth: [16, 1][i],
            iops: *iops,
            ..Record::default()
        };
        Outcome {
            rows: iops.iter().enumerate().map(row).collect(),
            notes: vec!["told once".into()],
            ..Outcome::default()
        }
    }

    #[test]
    fn a_ratio_is_of_results_of_one_run_and_two_copies_are_judged() {
        let this = vec![outcome(&[50.0, 9.0]), outcome(&[10.0, 9.0]), outcome(&[44.0, 9.0])];
        let other = vec![outcome(&[100.0, 3.0]), outcome(&[20.0, 3.0]), outcome(&[110.0, 3.0])];
        let both = [this, other];
        let told = paired(&both, [2, 1]);
        assert_eq!((told.runs, told.notes.len()), (3, 1));
        let [judged, one_at_a_time] = &told.pairs[..] else { panic!("{told:?}") };
        assert_eq!((judged.ratio, judged.iops, judged.other_iops), (0.5, 44.0, 100.0));
        assert!(judged.bar.as_ref().is_some_and(|b| b.met && b.limit == 0.45));
        assert_eq!((one_at_a_time.ratio, &one_at_a_time.bar), (3.0, &None));
        assert!(paired(&both, [2, 2]).pairs[0].bar.is_none(), "another comparison");
        let worse = [both[0].clone(), vec![outcome(&[200.0, 3.0]); 3]];
        assert!(paired(&worse, [2, 1]).pairs[0].bar.as_ref().is_some_and(|b| !b.met));
        let text = told.to_report().to_string();
        assert!(text.contains("0.50") && text.contains("bar ≥ 0.45: met"), "{text}");
    }
}
