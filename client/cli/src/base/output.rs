//! Prints all output of the commands: results as text or JSON, notes, and progress bars.
//!
//! Other users choose the names of files, and a name may have commands for a terminal. So no
//! control character passes this module, also not into a pipe or a file, which a terminal may show
//! later. The tidy test refuses other ways to print.

use super::exit::CliError;
use ebb_metaplane_protocol::prefetch::PrefetchTotals;
use indicatif::ProgressStyle;
use serde::Serialize;
use std::io::Write;

/// Whether a character is a command for a terminal, ends a line, or reorders the text behind it.
fn is_control_char(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each control character by `?`, as ls(1) does. That includes line feeds.
pub fn replace_control_chars(text: &str) -> String {
    text.replace(is_control_char, "?")
}

/// Replaces each control character by its escape sequence of JSON, such as `\u001b`. A line of JSON
/// keeps its meaning.
pub fn escape_control_chars(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len());
    for c in line.chars() {
        match is_control_char(c) {
            true => escaped += &format!("\\u{:04x}", u32::from(c)),
            false => escaped.push(c),
        }
    }
    escaped
}

/// Applies `filter` to each line of `text`, and ends each with a line feed.
pub fn filter_lines(text: &str, filter: fn(&str) -> String) -> String {
    text.split('\n').map(|line| filter(line) + "\n").collect()
}

fn write_to_stdout(filtered: &str) -> Result<(), CliError> {
    std::io::stdout().write_all(filtered.as_bytes()).map_err(|e| CliError::from_stdout_error(&e))
}

/// Prints one JSON document.
pub fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|e| CliError::new(format!("cannot print as JSON: {e}")))?;
    write_to_stdout(&filter_lines(&text, escape_control_chars))
}

/// Prints one JSON document as one line.
pub fn print_json_line(value: &serde_json::Value) -> Result<(), CliError> {
    write_to_stdout(&filter_lines(&value.to_string(), escape_control_chars))
}

/// Prints exactly one line to standard output. So a name with a line feed can't forge another one.
pub fn print_line(text: &str) -> Result<(), CliError> {
    write_to_stdout(&(replace_control_chars(text) + "\n"))
}

/// Prints a text of several lines to standard output.
pub fn print_lines(text: &str) -> Result<(), CliError> {
    write_to_stdout(&filter_lines(text, replace_control_chars))
}

/// Prints exactly one line to standard error.
pub fn print_note(text: &str) {
    print_note_lines(&replace_control_chars(text));
}

/// Prints a text of several lines to standard error. Unlike `eprintln`, it ignores a failure.
pub fn print_note_lines(text: &str) {
    let _ = std::io::stderr().write_all(filter_lines(text, replace_control_chars).as_bytes());
}

/// Formats a number with its noun in singular or plural: "1 file", "2 directories".
pub fn format_count(n: u64, noun: &str) -> String {
    match noun.strip_suffix("ory") {
        _ if n == 1 => format!("1 {noun}"),
        Some(stem) => format!("{n} {stem}ories"),
        None => format!("{n} {noun}s"),
    }
}

/// Says what was prefetched, used and wasted. `None`: nothing was.
pub fn format_prefetch(totals: PrefetchTotals) -> Option<String> {
    let PrefetchTotals { files, bytes, used_bytes, wasted_bytes } = totals;
    let [all, used, wasted] = [bytes, used_bytes, wasted_bytes].map(format_bytes);
    let files = format_count(files, "file");
    (totals != PrefetchTotals::default())
        .then(|| format!("{all} of {files}; {used} used, {wasted} wasted"))
}

/// Formats a number of bytes for people, such as "1.5 GiB".
pub fn format_bytes(n: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if n < 1024 {
        return format!("{n} B");
    }
    let mut value = n as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

/// Formats a duration in milliseconds for people, such as "350 ms", "12 s" or "3 min".
pub fn format_duration_ms(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..120_000 => format!("{} s", ms / 1000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

/// A progress bar or a spinner on standard error. Its clones share it.
#[derive(Clone, Debug)]
pub struct ProgressBar(indicatif::ProgressBar);

impl ProgressBar {
    /// Creates a bar that shows nothing.
    pub fn hidden() -> Self {
        Self(indicatif::ProgressBar::hidden())
    }
    /// Sets the text beside the bar.
    pub fn set_message(&self, text: impl AsRef<str>) {
        self.0.set_message(replace_control_chars(text.as_ref()));
    }
    /// Sets the position at which the work is done.
    pub fn set_length(&self, length: u64) {
        self.0.set_length(length);
    }
    /// Sets how much of the work is done.
    pub fn set_position(&self, position: u64) {
        self.0.set_position(position);
    }
    /// Advances the position.
    pub fn inc(&self, delta: u64) {
        self.0.inc(delta);
    }
    /// Prints exactly one line to standard error, above the bar.
    pub fn print_note(&self, text: &str) {
        self.0.suspend(|| print_note(text));
    }
    /// Removes the bar from the terminal.
    pub fn finish_and_clear(&self) {
        self.0.finish_and_clear();
    }
}

/// Creates a progress bar that counts bytes. The bar is hidden if `quiet` is set, or if standard
/// error is not a terminal.
pub fn byte_progress_bar(total: u64, quiet: bool) -> ProgressBar {
    progress_bar("{msg} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}", total, quiet)
}

/// Creates a progress bar that counts items. The bar is hidden if `quiet` is set, or if standard
/// error is not a terminal.
pub fn item_progress_bar(message: &str, quiet: bool) -> ProgressBar {
    let bar = progress_bar("{msg} {bar:30} {human_pos}/{human_len} {per_sec} {eta}", 0, quiet);
    bar.set_message(message);
    bar
}

fn progress_bar(template: &str, total: u64, quiet: bool) -> ProgressBar {
    if quiet {
        return ProgressBar::hidden();
    }
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar(indicatif::ProgressBar::new(total).with_style(style))
}

/// Creates a progress spinner that shows `message`, or a hidden spinner if `quiet` is set.
pub fn spinner(message: &str, quiet: bool) -> ProgressBar {
    if quiet {
        return ProgressBar::hidden();
    }
    let spinner = ProgressBar(indicatif::ProgressBar::new_spinner());
    spinner.set_message(message);
    spinner.0.enable_steady_tick(std::time::Duration::from_millis(120));
    spinner
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE_NAME: &str = "ä\x1b[2J\x07\r\n\x7f\u{9b}\u{202e}b";

    #[test]
    fn a_progress_bar_shows_no_control_character() {
        let bar = ProgressBar::hidden();
        bar.set_message(HOSTILE_NAME);
        assert_eq!(bar.0.message(), "ä?[2J??????b");
    }

    #[test]
    fn json_has_no_control_character_and_keeps_its_meaning() {
        let value = serde_json::json!({ "name": HOSTILE_NAME });
        let line = escape_control_chars(&value.to_string());
        assert!(!line.contains(is_control_char), "{line:?}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&line).ok(), Some(value));
    }

    #[test]
    fn sizes_read_well() {
        assert_eq!(format_bytes(1023), "1023 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(5 << 30), "5.0 GiB");
    }
}
