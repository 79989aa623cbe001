//! The section "The tide" of `ebb status`: charts of the load, the number of data nodes and the
//! dirty bytes over the last hour, and the decisions of automatic sizing. No I/O.

use super::text::{Style, StyledText};
use crate::observe::watch::{ChartPoint, Cluster};
use ebb_cli::output::{age, bytes};
use ebb_dataplane_protocol::{NodeInfo, NodeState};

/// Columns of the labels at the left of the charts.
const LABEL_COLUMNS: usize = 18;
/// Maximum number of sizing decisions (changes of the node count) that are listed, the newest
/// first.
const LISTED_SIZING_DECISIONS_MAX: usize = 5;
/// Minimum number of minutes that the charts span, even if the recorded history is shorter.
const CHART_SPAN_MINUTES_MIN: u64 = 2;

/// Maps times to the columns of a chart. The last column is the present.
struct TimeAxis {
    now_ms: u64,
    span_ms: u64,
    columns: usize,
}

/// The values of one chart, such as dirty bytes over time.
struct ChartSeries {
    latest_value: u64,
    peak: u64,
    /// The highest value in each column of the chart. `None`: no sample falls into that column.
    columns: Vec<Option<u64>>,
}

impl TimeAxis {
    fn column(&self, at_ms: u64) -> usize {
        let back = self.now_ms.saturating_sub(at_ms) * self.columns as u64 / self.span_ms;
        (self.columns - 1).saturating_sub(back as usize)
    }

    fn series(&self, points: &[ChartPoint], value: fn(&ChartPoint) -> u64) -> ChartSeries {
        let mut columns = vec![None; self.columns];
        // Fill all columns since the previous point, because a point's value covers that whole
        // interval.
        for (before, point) in points.iter().take(1).chain(points).zip(points) {
            let (first, last) = (self.column(before.at_ms) + 1, self.column(point.at_ms));
            for cell in &mut columns[first.min(last)..=last] {
                *cell = Some(value(point)).max(*cell);
            }
        }
        let latest_value = points.last().map_or(0, value);
        columns[self.columns - 1].get_or_insert(latest_value);
        ChartSeries {
            latest_value,
            peak: columns.iter().flatten().copied().max().unwrap_or(0),
            columns,
        }
    }
}

/// Draws `series` as a bar chart, with one text row for each of the `labels`.
fn write_bar_chart(text: &mut StyledText, labels: &[String], series: &ChartSeries, style: Style) {
    const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let (rows, peak) = (labels.len(), u128::from(series.peak.max(1)));
    for (row, label) in labels.iter().enumerate() {
        let block = |value: &Option<u64>| {
            let eighths = (u128::from(value.unwrap_or(0)) * 8 * rows as u128).div_ceil(peak);
            match (eighths as usize).saturating_sub(8 * (rows - 1 - row)).min(8) {
                0 if row + 1 == rows && value.is_some() => '_',
                in_this_row => BLOCKS[in_this_row],
            }
        };
        let label_style = if row == 0 { Style::Plain } else { Style::Dim };
        text.line([
            (label_style, format!("{label:LABEL_COLUMNS$}")),
            (style, series.columns.iter().map(block).collect()),
        ]);
    }
}

pub(super) fn write_history_charts(text: &mut StyledText, cluster: &Cluster) {
    let Cluster { now_ms, points, .. } = cluster;
    let history_ms = points.first().map_or(0, |first| now_ms.saturating_sub(first.at_ms));
    let minutes = history_ms.div_ceil(60_000).clamp(CHART_SPAN_MINUTES_MIN, 60);
    let columns = text.columns().saturating_sub(LABEL_COLUMNS).max(1);
    let axis = TimeAxis { now_ms: *now_ms, span_ms: minutes * 60_000, columns };
    text.add_heading("The tide", &format!("last {minutes} minutes"));

    let load = axis.series(points, |point| point.read_bytes_per_s + point.write_bytes_per_s);
    let labels = [
        format!("load {}/s", bytes(load.latest_value)),
        format!(" {} requests/s", points.last().map_or(0, |point| point.requests_per_s)),
        format!(" peak {}/s", bytes(load.peak)),
    ];
    write_bar_chart(text, &labels, &load, Style::Cyan);

    // The labels of the next two charts come from the current status, which is newer than the
    // history's last point.
    let serves = |node: &&NodeInfo| node.state == NodeState::Active || node.state.is_draining();
    let now = cluster.status.map.nodes.iter().filter(serves).count() as u64;
    let nodes = axis.series(points, |point| point.nodes.into());
    let labels = [format!("nodes {now}"), format!(" peak {}", nodes.peak.max(now))];
    write_bar_chart(text, &labels, &nodes, Style::Blue);

    let (dirty, now) = (axis.series(points, |point| point.dirty_bytes), cluster.safety.dirty_bytes);
    let labels = [format!("dirty {}", bytes(now)), format!(" peak {}", bytes(dirty.peak.max(now)))];
    write_bar_chart(text, &labels, &dirty, Style::Yellow);

    write_sizing_decisions(text, cluster, &axis);
}

/// Writes a row that marks each change of the node count below the charts, and then the reasons for
/// the newest changes.
fn write_sizing_decisions(text: &mut StyledText, cluster: &Cluster, axis: &TimeAxis) {
    let mut marks = vec![' '; axis.columns];
    for decision in &cluster.decisions {
        marks[axis.column(decision.at_ms)] =
            if decision.to > decision.from { '▲' } else { '▼' };
    }
    let marks = String::from_iter(marks);
    text.line([(Style::Plain, format!("{:LABEL_COLUMNS$}{marks}", "decisions"))]);
    for decision in cluster.decisions.iter().rev().take(LISTED_SIZING_DECISIONS_MAX) {
        let ago = age(cluster.now_ms.saturating_sub(decision.at_ms).max(1_000)) + " ago";
        let prefix = format!("{ago:>12}  {:>2} → {:<3} ", decision.from, decision.to);
        let dry_run = if decision.dry_run { " (dry run)" } else { "" };
        text.add_paragraph(&prefix, &format!("{}{dry_run}", decision.reason), Style::Plain);
    }
}
