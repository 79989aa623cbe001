//! A buffer of styled lines, into which `ebb status` and `ebb top` write their output. No I/O, and
//! no escape sequences.

use ebb_cli::output::replace_control_chars;

/// The width in columns of separator lines and charts, if the output is not for a terminal.
const NON_TERMINAL_WIDTH_CHARS: usize = 100;
/// Minimum number of columns for the text of a wrapped line, not counting its prefix, however
/// narrow the terminal is.
const WRAP_COLUMNS_MIN: usize = 10;
/// Width of a row's label in [`StyledText::add_labelled_row`], in terminal columns.
const LABEL_COLUMNS: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    Bold,
    Dim,
    Red,
    Green,
    Yellow,
    Blue,
    Cyan,
}

/// The parts of one line, each with its style.
pub(super) type StyledLine = Vec<(Style, String)>;

pub(super) struct StyledText {
    lines: Vec<StyledLine>,
    /// The terminal's width. `None`: each paragraph stays on one line, so that grep finds it.
    wrap_columns: Option<usize>,
}

impl StyledText {
    pub(super) fn with_line_wrap(columns: usize) -> Self {
        Self { lines: Vec::new(), wrap_columns: Some(columns) }
    }

    pub(super) fn without_line_wrap() -> Self {
        Self { lines: Vec::new(), wrap_columns: None }
    }

    /// Returns the width in columns that separator lines, bars and charts should fill.
    pub(super) fn width_in_chars(&self) -> usize {
        self.wrap_columns.unwrap_or(NON_TERMINAL_WIDTH_CHARS)
    }

    pub(super) fn lines(&self) -> &[StyledLine] {
        &self.lines
    }

    /// Adds a line that is never wrapped. Control characters become `?`, because names of files
    /// and errors may have line breaks, or commands for a terminal.
    pub(super) fn add_line(&mut self, parts: impl IntoIterator<Item = (Style, String)>) {
        let harmless = |(style, part): (Style, String)| (style, replace_control_chars(&part));
        self.lines.push(parts.into_iter().map(harmless).collect());
    }

    pub(super) fn add_empty_line(&mut self) {
        self.add_line([]);
    }

    /// Adds `prefix` and `paragraph`. Further lines are indented by the width of the prefix.
    pub(super) fn add_paragraph(&mut self, prefix: &str, paragraph: &str, style: Style) {
        let indent = prefix.chars().count();
        let rows = match self.wrap_columns {
            Some(columns) => {
                wrap_at_words(paragraph, columns.saturating_sub(indent).max(WRAP_COLUMNS_MIN))
            }
            None => vec![paragraph.to_owned()],
        };
        for (at, row) in rows.iter().enumerate() {
            let prefix = if at == 0 { prefix } else { "" };
            self.add_line([(style, format!("{prefix:indent$}{row}"))]);
        }
    }

    /// Adds one indented paragraph of a section.
    pub(super) fn add_item(&mut self, item: &str) {
        self.add_paragraph("  ", item, Style::Plain);
    }

    /// Adds a value behind its label. The values of all rows begin in the same column.
    pub(super) fn add_labelled_row(&mut self, label: &str, value: &str) {
        self.add_paragraph(&format!("{label:LABEL_COLUMNS$}"), value, Style::Plain);
    }

    /// Begins a section: adds an empty line, and then `title` and `note` followed by a horizontal
    /// line.
    pub(super) fn add_heading(&mut self, title: &str, note: &str) {
        let note = if note.is_empty() { " ".to_owned() } else { format!(": {note} ") };
        let rule =
            "─".repeat(self.width_in_chars().saturating_sub(title.len() + note.chars().count()));
        self.add_empty_line();
        self.add_line([(Style::Bold, title.to_owned()), (Style::Dim, note + &rule)]);
    }
}

/// Breaks a paragraph between words. Only a word that is longer than a line is split.
fn wrap_at_words(paragraph: &str, columns: usize) -> Vec<String> {
    let mut rows = vec![String::new()];
    for word in paragraph.split_whitespace() {
        for piece in word.chars().collect::<Vec<_>>().chunks(columns) {
            match rows.last_mut() {
                Some(row) if row.is_empty() => row.extend(piece),
                Some(row) if row.chars().count() + piece.len() < columns => {
                    row.extend([' '].iter().chain(piece));
                }
                _ => rows.push(piece.iter().collect()),
            }
        }
    }
    rows
}

/// Returns the text of a line without its styles.
pub(super) fn line_without_styles(line: &StyledLine) -> String {
    line.iter().map(|(_, part)| part.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_warning(mut text: StyledText, warning: &str) -> Vec<String> {
        text.add_paragraph("note: ", warning, Style::Yellow);
        text.lines().iter().map(line_without_styles).collect()
    }

    #[test]
    fn a_paragraph_is_wrapped_only_for_a_terminal() {
        let lines = with_warning(StyledText::with_line_wrap(16), "S3 refuses /a/very/long/name");
        assert_eq!(lines, ["note: S3 refuses", "      /a/very/lo", "      ng/name"]);
        let long = "word ".repeat(50);
        assert_eq!(with_warning(StyledText::without_line_wrap(), &long), [format!("note: {long}")]);
    }

    #[test]
    fn a_name_sends_no_command_to_the_terminal() {
        for text in [StyledText::with_line_wrap(80), StyledText::without_line_wrap()] {
            assert_eq!(with_warning(text, "a\x1b]0;title\x07b"), ["note: a?]0;title?b"]);
        }
    }
}
