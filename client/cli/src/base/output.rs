//! Prints results: as text, or with `--json` as JSON.

use super::exit::CliError;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

/// Prints one JSON document.
pub fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|e| CliError::new(format!("cannot print as JSON: {e}")))?;
    print_line(&text)
}

/// Prints a line to standard output. On a terminal, control characters other than line feeds and
/// tabs are replaced by `?`.
pub fn print_line(text: &str) -> Result<(), CliError> {
    use std::io::{IsTerminal, Write};
    let mut out = std::io::stdout().lock();
    let printed = match out.is_terminal() {
        true => writeln!(out, "{}", replace_control_chars(text)),
        false => writeln!(out, "{text}"),
    };
    printed.map_err(|e| CliError::from_stdout_error(&e))
}

/// Replaces control characters other than line feeds and tabs by `?`, because an object's key may
/// contain commands for a terminal.
pub fn replace_control_chars(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "?")
}

/// Formats a number with its noun in singular or plural: "1 file", "2 directories".
pub fn format_count(n: u64, noun: &str) -> String {
    match noun.strip_suffix("ory") {
        _ if n == 1 => format!("1 {noun}"),
        Some(stem) => format!("{n} {stem}ories"),
        None => format!("{n} {noun}s"),
    }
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

/// Creates a progress bar that counts bytes. The bar is hidden if `quiet` is set, or if standard
/// error is not a terminal.
pub fn byte_progress_bar(total: u64, quiet: bool) -> ProgressBar {
    if quiet {
        return ProgressBar::hidden();
    }
    let style =
        ProgressStyle::with_template("{msg} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(total).with_style(style)
}

/// Creates a progress bar that counts items. The bar is hidden if `quiet` is set, or if standard
/// error is not a terminal.
pub fn item_progress_bar(message: &str, quiet: bool) -> ProgressBar {
    if quiet {
        return ProgressBar::hidden();
    }
    let style =
        ProgressStyle::with_template("{msg} {bar:30} {human_pos}/{human_len} {per_sec} {eta}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style).with_message(message.to_owned())
}

/// Creates a progress spinner that shows `message`, or a hidden spinner if `quiet` is set.
pub fn spinner(message: &str, quiet: bool) -> ProgressBar {
    if quiet {
        return ProgressBar::hidden();
    }
    let spinner = ProgressBar::new_spinner().with_message(message.to_owned());
    spinner.enable_steady_tick(std::time::Duration::from_millis(120));
    spinner
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_well() {
        assert_eq!(format_bytes(1023), "1023 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(5 << 30), "5.0 GiB");
    }
}
