//! Draws the history charts of `ebb status`, which appear under the heading "The tide". They show
//! the load, the number of data nodes and the dirty bytes over the last hour, and the decisions of
//! autoscaling. No I/O.

use super::text::{Style, StyledText};
use crate::observe::watch::{ChartPoint, OperatorOverview};
use ebb_cli::output::{format_bytes, format_duration_ms};
use ebb_dataplane_protocol::{NodeInfo, NodeState};

/// Columns of the labels at the left of the charts.
const LABEL_COLUMNS: usize = 18;
/// Maximum number of autoscaling decisions (changes of the node count) that are listed, the newest
/// first.
const LISTED_AUTOSCALE_DECISIONS_MAX: usize = 5;
/// Minimum number of minutes that the charts span, even if the recorded history is shorter.
const CHART_SPAN_MINUTES_MIN: u64 = 2;

/// Maps times to the columns of a chart. The last column is the present.
struct TimeAxis {
    now_ms: u64,
    span_ms: u64,
    width_in_chars: usize,
}

/// The values of one chart, such as dirty bytes over time.
struct ChartSeries {
    latest_value: u64,
    max_value: u64,
    /// The highest value in each column of the chart. `None`: no sample falls into that column.
    max_value_by_column: Vec<Option<u64>>,
}

impl TimeAxis {
    fn column_of_time(&self, at_ms: u64) -> usize {
        let back = self.now_ms.saturating_sub(at_ms) * self.width_in_chars as u64 / self.span_ms;
        (self.width_in_chars - 1).saturating_sub(back as usize)
    }

    fn build_series(&self, points: &[ChartPoint], value: fn(&ChartPoint) -> u64) -> ChartSeries {
        let mut columns = vec![None; self.width_in_chars];
        // Fill all columns since the previous point, because a point's value covers that whole
        // interval.
        for (before, point) in points.iter().take(1).chain(points).zip(points) {
            let (first, last) =
                (self.column_of_time(before.at_ms) + 1, self.column_of_time(point.at_ms));
            for cell in &mut columns[first.min(last)..=last] {
                *cell = Some(value(point)).max(*cell);
            }
        }
        let latest_value = points.last().map_or(0, value);
        columns[self.width_in_chars - 1].get_or_insert(latest_value);
        ChartSeries {
            latest_value,
            max_value: columns.iter().flatten().copied().max().unwrap_or(0),
            max_value_by_column: columns,
        }
    }
}

/// Draws `series` as a bar chart, with one text row for each of the `labels`.
fn render_bar_chart(text: &mut StyledText, labels: &[String], series: &ChartSeries, style: Style) {
    const BAR_CHARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let (rows, peak) = (labels.len(), u128::from(series.max_value.max(1)));
    for (row, label) in labels.iter().enumerate() {
        let block = |value: &Option<u64>| {
            let eighths = (u128::from(value.unwrap_or(0)) * 8 * rows as u128).div_ceil(peak);
            match (eighths as usize).saturating_sub(8 * (rows - 1 - row)).min(8) {
                0 if row + 1 == rows && value.is_some() => '_',
                in_this_row => BAR_CHARS[in_this_row],
            }
        };
        let label_style = if row == 0 { Style::Plain } else { Style::Dim };
        text.add_line([
            (label_style, format!("{label:LABEL_COLUMNS$}")),
            (style, series.max_value_by_column.iter().map(block).collect()),
        ]);
    }
}

pub(super) fn render_history_charts(text: &mut StyledText, cluster: &OperatorOverview) {
    let OperatorOverview { now_ms, points, .. } = cluster;
    let history_ms = points.first().map_or(0, |first| now_ms.saturating_sub(first.at_ms));
    let minutes = history_ms.div_ceil(60_000).clamp(CHART_SPAN_MINUTES_MIN, 60);
    let width_in_chars = text.width_in_chars().saturating_sub(LABEL_COLUMNS).max(1);
    let axis = TimeAxis { now_ms: *now_ms, span_ms: minutes * 60_000, width_in_chars };
    text.add_heading("The tide", &format!("last {minutes} minutes"));

    let load = axis.build_series(points, |point| point.read_bytes_per_s + point.write_bytes_per_s);
    let labels = [
        format!("load {}/s", format_bytes(load.latest_value)),
        format!(" {} requests/s", points.last().map_or(0, |point| point.requests_per_s)),
        format!(" peak {}/s", format_bytes(load.max_value)),
    ];
    render_bar_chart(text, &labels, &load, Style::Cyan);

    // The labels of the next two charts come from the current status, which is newer than the
    // history's last point.
    let serves = |node: &&NodeInfo| {
        node.state != NodeState::Joining && !cluster.status.is_node_stopped(node.id)
    };
    let now = cluster.status.map.nodes.iter().filter(serves).count() as u64;
    let nodes = axis.build_series(points, |point| point.nodes.into());
    let labels = [format!("nodes {now}"), format!(" peak {}", nodes.max_value.max(now))];
    render_bar_chart(text, &labels, &nodes, Style::Blue);

    let (dirty, now) =
        (axis.build_series(points, |point| point.dirty_bytes), cluster.safety.dirty_bytes);
    let labels = [
        format!("dirty {}", format_bytes(now)),
        format!(" peak {}", format_bytes(dirty.max_value.max(now))),
    ];
    render_bar_chart(text, &labels, &dirty, Style::Yellow);

    render_autoscale_decisions(text, cluster, &axis);
}

/// Writes a row that marks each change of the node count below the charts, and then the reasons for
/// the newest changes.
fn render_autoscale_decisions(text: &mut StyledText, cluster: &OperatorOverview, axis: &TimeAxis) {
    let mut marks = vec![' '; axis.width_in_chars];
    for decision in &cluster.decisions {
        marks[axis.column_of_time(decision.at_ms)] =
            if decision.to > decision.from { '▲' } else { '▼' };
    }
    let marks = String::from_iter(marks);
    text.add_line([(Style::Plain, format!("{:LABEL_COLUMNS$}{marks}", "decisions"))]);
    for decision in cluster.decisions.iter().rev().take(LISTED_AUTOSCALE_DECISIONS_MAX) {
        let ago =
            format_duration_ms(cluster.now_ms.saturating_sub(decision.at_ms).max(1_000)) + " ago";
        let prefix = format!("{ago:>12}  {:>2} → {:<3} ", decision.from, decision.to);
        let dry_run = if decision.dry_run { " (dry run)" } else { "" };
        text.add_paragraph(&prefix, &format!("{}{dry_run}", decision.reason), Style::Plain);
    }
}
