//! The frames of `ebb top`, as lines. No I/O.

use super::{Browser, View};
use crate::observe::watch::{Cluster, Level, Overview, Point, count};
use ebb_cli::output::{age, bytes};
use ratatui_core::buffer::Buffer;
use ratatui_core::style::{Color, Style, Stylize};
use ratatui_core::text::{Line, Span};
use serde_json::Value;

/// Columns of the labels at the left of the charts.
const LABEL: usize = 18;
/// The newest decisions that are listed.
const DECISIONS: usize = 5;
/// The charts show all points, and at least this time.
const MINUTES_MIN: u64 = 2;

type Lines = Vec<Line<'static>>;

/// Names and errors may have line breaks, and commands for a terminal.
fn plain(text: impl AsRef<str>) -> Span<'static> {
    text.as_ref().replace(char::is_control, "?").into()
}

/// Breaks a text between words. Further lines are indented like the first.
fn wrapped(lead: &str, text: &str, style: Style, columns: usize) -> Lines {
    let indent = lead.chars().count();
    let room = columns.saturating_sub(indent).max(10);
    let mut rows = vec![String::new()];
    for word in text.split_whitespace() {
        for piece in word.chars().collect::<Vec<_>>().chunks(room) {
            match rows.last_mut() {
                Some(row) if row.is_empty() => row.extend(piece),
                Some(row) if row.chars().count() + piece.len() < room => {
                    row.extend([' '].iter().chain(piece));
                }
                _ => rows.push(piece.iter().collect()),
            }
        }
    }
    let lead_of = |at| if at == 0 { lead.to_owned() } else { " ".repeat(indent) };
    let line = |(at, row): (usize, String)| plain(lead_of(at) + &row).style(style).into();
    rows.into_iter().enumerate().map(line).collect()
}

fn heading(title: &'static str, note: &str, columns: usize) -> Lines {
    let note = if note.is_empty() { " ".to_owned() } else { format!(" {note} ") };
    let rule = "─".repeat(columns.saturating_sub(title.len() + note.chars().count()));
    vec![Line::default(), Line::from(vec![title.bold(), plain(note + &rule).dim()])]
}

fn safety(c: &Cluster, columns: usize) -> Lines {
    let s = &c.safety;
    let (mark, color) = match s.level {
        Level::Safe => ("✓ ", Color::Green),
        Level::Flushing => ("↑ ", Color::Cyan),
        Level::Warning => ("! ", Color::Yellow),
        Level::Danger => ("✗ ", Color::Red),
    };
    let mut lines = wrapped(mark, &s.headline, Style::new().bold().fg(color), columns);
    let oldest = if s.dirty_inodes > 0 { age(s.dirty_oldest_ms) } else { "none".into() };
    let state = if s.s3_failing { "fails" } else { "answers" };
    let figures = format!("Dirty: {}. Oldest: {oldest}. S3 {state}.", bytes(s.dirty_bytes));
    let detail = format!("{} {} {figures}", s.detail, s.disk_loss);
    lines.extend(wrapped("  ", &detail, Style::new(), columns));
    for warning in &s.warnings {
        lines.extend(wrapped("  warning: ", warning, Style::new().yellow(), columns));
    }
    for e in &s.s3_errors {
        let text = format!("{}, {} ago: {}", e.server, age(e.age_ms), e.error);
        lines.extend(wrapped("  S3 error: ", &text, Style::new().dim(), columns));
    }
    for note in &s.notes {
        lines.extend(wrapped("  note: ", note, Style::new().dim(), columns));
    }
    lines
}

/// A chart of blocks, with a label for each row.
fn chart(labels: &[String], values: &[Option<u64>], color: Color) -> Lines {
    const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let peak = u128::from(values.iter().flatten().copied().max().unwrap_or(0).max(1));
    let rows = labels.len();
    let line = |(row, label): (usize, &String)| {
        let block = |value: &Option<u64>| {
            let eighths = (u128::from(value.unwrap_or(0)) * 8 * rows as u128).div_ceil(peak);
            match (eighths as usize).saturating_sub(8 * (rows - 1 - row)).min(8) {
                0 if row + 1 == rows && value.is_some() => '_',
                own => BLOCKS[own],
            }
        };
        let label = Span::from(format!("{label:<LABEL$}"));
        let blocks: String = values.iter().map(block).collect();
        Line::from(vec![if row == 0 { label } else { label.dim() }, blocks.fg(color)])
    };
    labels.iter().enumerate().map(line).collect()
}

fn tide(c: &Cluster, columns: usize) -> Lines {
    let known_ms = c.points.first().map_or(0, |first| c.now_ms.saturating_sub(first.at_ms));
    let minutes = known_ms.div_ceil(60_000).clamp(MINUTES_MIN, 60);
    let (width, span_ms) = (columns.saturating_sub(LABEL).max(1), minutes * 60_000);
    let column = |at_ms: u64| {
        let back = c.now_ms.saturating_sub(at_ms) * width as u64 / span_ms;
        (width - 1).saturating_sub(back as usize)
    };
    // A point stands for the time since the point before it.
    let series = |value: fn(&Point) -> u64| {
        let mut values = vec![None; width];
        for (before, point) in c.points.iter().take(1).chain(&c.points).zip(&c.points) {
            let (first, last) = (column(before.at_ms) + 1, column(point.at_ms));
            for cell in &mut values[first.min(last)..=last] {
                *cell = Some(value(point)).max(*cell);
            }
        }
        let now = c.points.last().map_or(0, value);
        values[width - 1].get_or_insert(now);
        (now, values.iter().flatten().copied().max().unwrap_or(0), values)
    };
    let mut lines = heading("The tide", &format!("last {minutes} minutes"), columns);
    let (now, peak, values) = series(|p| p.read_bytes_per_s + p.write_bytes_per_s);
    let requests = c.points.last().map_or(0, |point| point.requests_per_s);
    let labels = [
        format!("load {}/s", bytes(now)),
        format!("{requests} requests/s"),
        format!("peak {}/s", bytes(peak)),
    ];
    lines.extend(chart(&labels, &values, Color::Cyan));
    let (now, peak, values) = series(|p| p.nodes.into());
    lines.extend(chart(&[format!("nodes {now}"), format!("peak {peak}")], &values, Color::Blue));
    let ((_, peak, values), now) = (series(|p| p.dirty_bytes), c.safety.dirty_bytes);
    let labels = [format!("dirty {}", bytes(now)), format!("peak {}", bytes(peak.max(now)))];
    lines.extend(chart(&labels, &values, Color::Yellow));
    let mut marks = vec![' '; width];
    for decision in &c.decisions {
        marks[column(decision.at_ms)] = if decision.to > decision.from { '▲' } else { '▼' };
    }
    lines.push(format!("{:<LABEL$}{}", "decisions", String::from_iter(marks)).into());
    for d in c.decisions.iter().rev().take(DECISIONS) {
        let ago = age(c.now_ms.saturating_sub(d.at_ms).max(1_000)) + " ago";
        let lead = format!("{ago:>12}  {:>2} → {:<3} ", d.from, d.to);
        let text = format!("{}{}", d.reason, if d.dry_run { " (dry run)" } else { "" });
        lines.extend(wrapped(&lead, &text, Style::new(), columns));
    }
    lines
}

fn nodes(c: &Cluster, columns: usize) -> Lines {
    let how = c.sizing.as_ref().map_or("fixed".into(), |(_, why)| format!("automatic: {why}"));
    let mut lines = heading("Nodes", &format!("{} wanted", c.desired_nodes), columns);
    lines.extend(wrapped("  ", &how, Style::new().dim(), columns));
    let width = columns.saturating_sub(72).clamp(8, 40);
    for n in &c.nodes {
        let cells = |part: u64| (part * width as u64).div_ceil(n.capacity_bytes.max(1)) as usize;
        let dirty = cells(n.dirty_bytes).min(width);
        let clean = cells(n.clean_bytes).min(width - dirty);
        let state = Span::from(format!("{:<9}", n.state));
        lines.push(Line::from(vec![
            format!("  {:<6} {:<4}", if n.in_memory { "memory" } else { "node" }, n.id.0).into(),
            if n.state == "cut off" { state.red() } else { state },
            "█".repeat(dirty).yellow(),
            "▓".repeat(clean).cyan(),
            "░".repeat(width - dirty - clean).dim(),
            format!(" {:>10} dirty {:>10} cached", bytes(n.dirty_bytes), bytes(n.clean_bytes))
                .into(),
            format!(" of {}", bytes(n.capacity_bytes)).dim(),
        ]));
    }
    lines
}

fn usd(amount: f64) -> String {
    if amount < 1.0 { format!("${amount:.4}") } else { format!("${amount:.2}") }
}

fn traffic(c: &Cluster, columns: usize) -> Lines {
    let t = &c.traffic;
    let mut lines = heading("Cache and S3", &format!("last {}", age(t.span_ms)), columns);
    let rate = match t.hits + t.misses {
        0 => "no reads".into(),
        all => format!("{} % of {}", t.hits * 100 / all, count(all, "read")),
    };
    let kinds = t.s3.iter().map(|kind| format!("{} {}", kind.requests, kind.kind.to_uppercase()));
    let requests = format!("{}; {}", Vec::from_iter(kinds).join(", "), count(t.s3_errors, "error"));
    let pace = t.usd_per_month.map(|month| format!("; {} a month at this pace", usd(month)));
    let cost = format!("{} at the prices of AWS{}", usd(t.usd), pace.unwrap_or_default());
    for (lead, text) in [("  hit rate  ", rate), ("  requests  ", requests), ("  cost      ", cost)]
    {
        lines.extend(wrapped(lead, &text, Style::new(), columns));
    }
    lines
}

fn lists(o: &Overview, columns: usize) -> Lines {
    fn text<'a>(row: &'a Value, key: &str) -> &'a str {
        row[key].as_str().unwrap_or("-")
    }
    fn size(value: &Value) -> String {
        value.as_u64().map(bytes).unwrap_or_default()
    }
    let job: fn(&Value) -> String = |j| {
        let peak = size(&j["peak_bytes"]);
        format!("{:<24} {peak:>10} at most; {}", text(j, "name"), text(j, "state_text"))
    };
    let user: fn(&Value) -> String = |u| {
        let mark = ["admin", "revoked"].into_iter().find(|key| u[key] == true).unwrap_or_default();
        format!("{:<24} {:>10} {mark}", text(u, "name"), size(&u["bytes"]))
    };
    let volume: fn(&Value) -> String = |v| {
        let quota = v["quota"]["bytes"].as_u64().map(|most| format!(" of {}", bytes(most)));
        let (used, quota) = (size(&v["bytes"]), quota.unwrap_or_default());
        format!("{:<24} {used:>10}{quota}, owner {}", text(v, "path"), text(v, "owner"))
    };
    let mut lines = Vec::new();
    let all = [("Jobs", &o.jobs, job), ("Users", &o.users, user), ("Volumes", &o.volumes, volume)];
    for (title, list, line) in all.into_iter().filter(|(_, list, _)| list.count > 0) {
        let note = match list.rows.len() {
            shown if shown < list.count => format!("{shown} of {}", list.count),
            all => all.to_string(),
        };
        lines.extend(heading(title, &note, columns));
        lines.extend(list.rows.iter().map(|row| Line::from(plain(format!("  {}", line(row))))));
    }
    lines
}

/// All lines of the overview.
pub(super) fn overview(o: &Overview, columns: u16) -> Lines {
    let columns = usize::from(columns);
    let bucket = o.cluster.as_ref().map(|cluster| cluster.bucket.as_str());
    let about = Vec::from_iter(bucket.into_iter().chain(o.user.as_deref())).join(", ");
    let mut lines = vec![Line::from(vec!["Ebbtide ".bold(), plain(about).dim()]), Line::default()];
    match &o.cluster {
        Some(c) => lines.extend([safety, tide, nodes, traffic].iter().flat_map(|f| f(c, columns))),
        None => lines.push("Your volumes and jobs. Only operators see the nodes.".into()),
    }
    lines.extend(lists(o, columns));
    lines
}

fn files(browser: &Browser, columns: usize) -> Lines {
    let page = format!("  page {}", browser.afters.len() + 1);
    let mut lines = vec![Line::from(vec![plain(format!("{}/", browser.path)).bold(), page.dim()])];
    for (at, file) in browser.files.iter().enumerate() {
        let (state, text) = file.state();
        let color = match state {
            "dirty" => Color::Yellow,
            "cached" | "partly" => Color::Cyan,
            _ => Color::Reset,
        };
        let size = file.attr.as_ref().filter(|_| !file.is_directory()).map(|a| bytes(a.size));
        let name = format!("{}{}", file.name, if file.is_directory() { "/" } else { "" });
        let name = plain(format!("{name:<0$}", columns.saturating_sub(28)));
        lines.push(Line::from(vec![
            format!("{text:<14} ").fg(color),
            format!("{:>10}  ", size.unwrap_or_default()).into(),
            if at == browser.selected { name.reversed() } else { name },
        ]));
    }
    lines.extend(browser.files.is_empty().then(|| "No files.".dim().into()));
    lines
}

/// Draws the part of the view that fits, with the keys below it.
pub(super) fn draw(view: &mut View, buffer: &mut Buffer) {
    let (width, height) = (buffer.area.width, buffer.area.height);
    let columns = usize::from(width);
    let mut foot = Vec::new();
    if let Some(why) = &view.away {
        let text = format!("The cluster doesn't answer, so this is old. Trying again: {why}");
        foot.extend(wrapped("", &text, Style::new().red().bold(), columns));
    }
    let asked = view.nodes.map(|n| format!("Enter scales to {}.", count(n.into(), "node")));
    if let Some(said) = asked.as_ref().or(Some(&view.said)).filter(|said| !said.is_empty()) {
        foot.extend(wrapped("", said, Style::new().bold(), columns));
    }
    let keys = match view.browser {
        Some(_) => "q quit  tab back  ↑↓←→ browse  n/p page  f flush  w warm  e evict",
        None => "q quit  tab files  ↑↓ scroll  f flush all  +/- nodes  a automatic",
    };
    foot.push(format!(" {keys:<columns$}").reversed().into());
    let room = usize::from(height).saturating_sub(foot.len());
    let mut lines = match (&view.browser, &view.overview) {
        (Some(browser), _) => {
            let mut lines = files(browser, columns);
            lines.drain(1..(browser.selected + 3).saturating_sub(room).clamp(1, lines.len()));
            lines
        }
        (None, Some(all)) => {
            let mut lines = overview(all, width);
            view.scrolled = view.scrolled.min(lines.len().saturating_sub(room));
            lines.split_off(view.scrolled)
        }
        (None, None) => Vec::new(),
    };
    lines.resize(room, Line::default());
    for (y, line) in (0..height).zip(lines.iter().chain(&foot)) {
        buffer.set_line(0, y, line, width);
    }
}
