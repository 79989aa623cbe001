//! Medians, limits, and the text output of all benchmarks.
//!
//! Each benchmark has records of its own, whose fields are the format of `--json`. For people it
//! turns them into the [`Row`]s of a [`Report`]. Only this module formats numbers and tables.

use serde::Serialize;

/// The median. For an even count the mean of the middle two; 0 without values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[n / 2],
        n => (sorted[n / 2 - 1] + sorted[n / 2]) / 2.0,
    }
}

/// A measured value, compared with its limit.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Bar {
    /// The limit, in the value's unit.
    pub limit: f64,
    /// The value must be at least the limit. Without this flag: at most.
    pub at_least: bool,
    /// The limit is a promise. Without this flag it is a goal.
    pub promised: bool,
    /// The value is within the limit.
    pub met: bool,
}

/// A limit, before the value is measured.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    limit: f64,
    at_least: bool,
    promised: bool,
}

impl Limit {
    /// A promise: at least this.
    pub const fn at_least(limit: f64) -> Self {
        Self { limit, at_least: true, promised: true }
    }
    /// A promise: at most this.
    pub const fn at_most(limit: f64) -> Self {
        Self { limit, at_least: false, promised: true }
    }
    /// The same limit as a goal.
    pub const fn goal(self) -> Self {
        Self { promised: false, ..self }
    }
    /// Compares a value with the limit.
    pub fn judge(self, value: f64) -> Bar {
        let Self { limit, at_least, promised } = self;
        let met = if at_least { value >= limit } else { value <= limit };
        Bar { limit, at_least, promised, met }
    }
}

impl std::fmt::Display for Bar {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} {} {}: {}",
            if self.promised { "bar" } else { "goal" },
            if self.at_least { "≥" } else { "≤" },
            number(self.limit),
            if self.met { "met" } else { "MISSED" }
        )
    }
}

/// A number with about three significant digits.
fn number(v: f64) -> String {
    match v.abs() {
        a if a >= 100.0 => format!("{v:.0}"),
        a if a >= 10.0 => format!("{v:.1}"),
        _ => format!("{v:.2}"),
    }
}

/// `None` for 0, which records use for a value that wasn't measured.
pub fn measured(value: f64) -> Option<f64> {
    (value != 0.0).then_some(value)
}

#[derive(Clone, Debug)]
struct Cell {
    heading: &'static str,
    text: String,
    is_number: bool,
}

/// One line of a table. Each cell names its column.
#[derive(Clone, Debug, Default)]
pub struct Row(Vec<Cell>);

impl Row {
    fn cell(mut self, heading: &'static str, text: String, is_number: bool) -> Self {
        self.0.push(Cell { heading, text, is_number });
        self
    }

    /// Adds a cell with text.
    pub fn text(self, heading: &'static str, text: impl Into<String>) -> Self {
        self.cell(heading, text.into(), false)
    }

    /// Adds a cell with an exact count. 0 leaves the cell empty.
    pub fn count(self, heading: &'static str, count: impl Into<u64>) -> Self {
        let count = Some(count.into()).filter(|count| *count > 0);
        self.cell(heading, count.map(|count| count.to_string()).unwrap_or_default(), true)
    }

    /// Adds a cell with a rounded number. `None` leaves the cell empty.
    pub fn number(self, heading: &'static str, value: impl Into<Option<f64>>) -> Self {
        self.cell(heading, value.into().map(number).unwrap_or_default(), true)
    }

    /// Adds a cell with the value of each run.
    pub fn runs(self, heading: &'static str, values: &[f64]) -> Self {
        self.text(heading, values.iter().copied().map(number).collect::<Vec<_>>().join(" "))
    }

    /// Adds a cell that says whether a limit was met. `None` leaves the cell empty.
    pub fn limit(self, heading: &'static str, bar: Option<&Bar>) -> Self {
        self.text(heading, bar.map(ToString::to_string).unwrap_or_default())
    }

    fn has_same_columns(&self, other: &Self) -> bool {
        self.0.iter().map(|cell| cell.heading).eq(other.0.iter().map(|cell| cell.heading))
    }
}

/// The text output of a benchmark.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// A line above the tables.
    pub title: Option<String>,
    /// Consecutive rows with the same columns are printed as one table.
    pub rows: Vec<Row>,
    /// Remarks below the tables.
    pub notes: Vec<String>,
}

/// The outcome of a benchmark, which can be printed for people.
pub trait ToReport {
    /// Chooses the rows and columns to print.
    fn to_report(&self) -> Report;
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut paragraphs = Vec::from_iter(self.title.clone());
        paragraphs.extend(self.rows.chunk_by(Row::has_same_columns).map(table));
        write!(f, "{}", paragraphs.join("\n\n"))?;
        self.notes.iter().try_for_each(|note| write!(f, "\nnote: {note}"))
    }
}

/// Formats rows with the same columns, below their headings. Numbers are aligned right, text left.
/// A column whose cells are all empty is left out.
fn table(rows: &[Row]) -> String {
    let Some(first) = rows.first() else { return String::new() };
    let mut lines = vec![String::new(); rows.len() + 1];
    for (column, Cell { heading, is_number, .. }) in first.0.iter().enumerate() {
        let cells = rows.iter().map(|row| row.0[column].text.as_str());
        if cells.clone().all(str::is_empty) {
            continue;
        }
        let texts = std::iter::once(*heading).chain(cells);
        let width = texts.clone().map(|text| text.chars().count()).max().unwrap_or(0);
        for (line, text) in lines.iter_mut().zip(texts) {
            *line += &match is_number {
                true => format!("{text:>width$}  "),
                false => format!("{text:<width$}  "),
            };
        }
    }
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_do_not_depend_on_order_and_ignore_outliers() {
        assert_eq!(median(&[3.0, 1.0, 1000.0]), 3.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }

    #[test]
    fn bars_judge_in_their_direction() {
        assert!(Limit::at_least(700.0).judge(700.0).met);
        assert!(!Limit::at_least(700.0).judge(699.0).met);
        assert!(Limit::at_most(8.0).judge(2.0).met);
        assert!(!Limit::at_most(8.0).goal().judge(9.0).met);
    }

    #[test]
    fn columns_line_up_and_rows_with_other_columns_begin_a_new_table() {
        let row = |job: &str, ours: f64| {
            Row::default().text("job", job).number("p50 µs", ours).limit("limit", None)
        };
        let report = Report {
            title: Some("title".into()),
            rows: vec![row("read", 7.0), row("write", 123.4), Row::default().count("files", 3u32)],
            notes: vec!["a note".into()],
        };
        let first = "job    p50 µs\nread     7.00\nwrite     123";
        assert_eq!(report.to_string(), format!("title\n\n{first}\n\nfiles\n    3\nnote: a note"));
    }
}
