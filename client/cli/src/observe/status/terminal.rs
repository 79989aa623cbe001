//! Prints the output of `ebb status` and `ebb top`. Escape sequences are written only to a
//! terminal.
//!
//! `ebb top` reads no keys, and changes no mode of the terminal for longer than one write. So
//! nothing has to be restored when `ebb top` ends or is suspended.

use super::text::{Style, StyledLine, StyledText, line_without_styles};
use ebb_cli::exit::CliError;
use rustix::termios::tcgetwinsize;
use std::io::{IsTerminal, Write, stdout};

/// Maximum number of terminal columns that the output uses, however wide the terminal is.
const COLUMNS_MAX: usize = 250;

const ANSI_CURSOR_TO_TOP: &str = "\x1b[H";
const ANSI_CLEAR_LINE: &str = "\x1b[2K";
const ANSI_CLEAR_BELOW_CURSOR: &str = "\x1b[J";
/// The escape sequence that makes the terminal cut off long lines instead of wrapping them.
const ANSI_LINE_WRAP_OFF: &str = "\x1b[?7l";
const ANSI_LINE_WRAP_ON: &str = "\x1b[?7h";

#[derive(Clone, Copy)]
pub(super) struct TerminalSize {
    pub(super) columns: usize,
    rows: usize,
}

/// The default is the size to assume for a terminal that doesn't report its size.
impl Default for TerminalSize {
    fn default() -> Self {
        Self { columns: 80, rows: 24 }
    }
}

/// The size of the terminal. `None`: standard output is no terminal that takes escape sequences.
pub(super) fn size() -> Option<TerminalSize> {
    if !stdout().is_terminal() || std::env::var("TERM").is_ok_and(|term| term == "dumb") {
        return None;
    }
    let reported = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    Some(reported.map_or_else(TerminalSize::default, |size| TerminalSize {
        columns: usize::from(size.ws_col).min(COLUMNS_MAX),
        rows: size.ws_row.into(),
    }))
}

/// Renders a line with the ANSI escape sequences for its styles.
fn render_with_ansi_styles(line: &StyledLine) -> String {
    let has_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let styled_part = |(style, part): &(Style, String)| {
        let code = match style {
            Style::Bold => 1,
            Style::Dim => 2,
            Style::Red if has_colors => 31,
            Style::Green if has_colors => 32,
            Style::Yellow if has_colors => 33,
            Style::Blue if has_colors => 34,
            Style::Cyan if has_colors => 36,
            _ => return part.clone(),
        };
        format!("\x1b[{code}m{part}\x1b[0m")
    };
    line.iter().map(styled_part).collect()
}

fn write_to_stdout(text: &str) -> Result<(), CliError> {
    let mut out = stdout().lock();
    out.write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .map_err(|e| CliError::from_stdout_error(&e))
}

/// Prints all lines once, below the earlier output.
pub(super) fn print(text: &StyledText) -> Result<(), CliError> {
    let is_terminal = size().is_some();
    let printed = |line| match is_terminal {
        true => render_with_ansi_styles(line) + "\n",
        false => line_without_styles(line).trim_end().to_owned() + "\n",
    };
    write_to_stdout(&text.lines().iter().map(printed).collect::<String>())
}

/// Replaces the screen by the first lines of `text` that fit, and by `footer` below them.
pub(super) fn redraw(
    text: StyledText,
    mut footer: StyledText,
    size: TerminalSize,
) -> Result<(), CliError> {
    // Keep the last row free for the cursor, so that the screen never scrolls. One more row is
    // reserved for the "Ctrl-C ends" hint.
    let rows = size.rows.saturating_sub(1);
    let shown = text.lines().len().min(rows.saturating_sub(footer.lines().len() + 1));
    let hint = match text.lines().len() - shown {
        0 => "Ctrl-C ends.".to_owned(),
        hidden => format!("Ctrl-C ends. Lines that don't fit: {hidden}; --once prints all."),
    };
    footer.add_line([(Style::Dim, hint)]);
    let lines = text.lines()[..shown].iter().chain(footer.lines()).take(rows);
    let screen: String =
        lines.map(|line| format!("{ANSI_CLEAR_LINE}{}\n", render_with_ansi_styles(line))).collect();
    write_to_stdout(&format!(
        "{ANSI_CURSOR_TO_TOP}{ANSI_LINE_WRAP_OFF}{screen}{ANSI_LINE_WRAP_ON}{ANSI_CLEAR_BELOW_CURSOR}"
    ))
}
