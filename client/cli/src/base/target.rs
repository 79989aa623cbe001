//! Options that `ebb` and `ebb-bench` share: which cluster, and the format of the output.

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use std::path::PathBuf;
use std::sync::LazyLock;

/// Returns the text of `--version`: the release, and the protocol versions that it supports.
/// Programs with a protocol version in common work together.
pub fn version() -> &'static str {
    static VERSION_TEXT: LazyLock<String> =
        LazyLock::new(|| ebb_dataplane_protocol::Program::own().to_string());
    &VERSION_TEXT
}

/// Which cluster a command means, and the format of its output.
#[derive(Args, Clone, Debug)]
#[command(next_display_order = 100)]
pub struct GlobalOptions {
    /// Directory of the local cluster
    #[arg(long, global = true, env = "EBB_DIR", hide_env_values = true)]
    #[arg(value_name = "DIR", value_parser = maybe_empty_path_parser())]
    pub dir: Option<PathBuf>,
    /// A cluster's metadata servers, comma-separated
    #[arg(
        long,
        global = true,
        env = "EBB_CLUSTER",
        hide_env_values = true,
        value_name = "HOST:PORT"
    )]
    pub cluster: Option<String>,
    /// File with the cluster key; default: DIR/key
    #[arg(long, global = true, env = "EBB_KEY_FILE", hide_env_values = true)]
    #[arg(value_name = "FILE", value_parser = maybe_empty_path_parser())]
    pub key_file: Option<PathBuf>,
    /// File with a user's token, used instead of the cluster key; default: the token in EBB_TOKEN
    #[arg(long, global = true, env = "EBB_TOKEN_FILE", hide_env_values = true)]
    #[arg(value_name = "FILE", value_parser = maybe_empty_path_parser())]
    pub token_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// Parses a path that may be empty. Clap's own parser refuses an empty path, even one from the
/// environment.
pub fn maybe_empty_path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

impl GlobalOptions {
    /// Returns the options with each empty value (`EBB_DIR=`) treated as unset.
    pub fn clear_empty_values(mut self) -> Self {
        self.dir = self.dir.filter(|dir| !dir.as_os_str().is_empty());
        self.key_file = self.key_file.filter(|file| !file.as_os_str().is_empty());
        self.token_file = self.token_file.filter(|file| !file.as_os_str().is_empty());
        self.cluster = self.cluster.filter(|cluster| !cluster.is_empty());
        self
    }
}

/// Parses a number of bytes: "4096", "64KiB", "1.5GiB", "10MB".
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let split = text.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let factor: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kib" => 1 << 10,
        "m" | "mib" => 1 << 20,
        "g" | "gib" => 1 << 30,
        "t" | "tib" => 1 << 40,
        "kb" => 1000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        other => return Err(format!("unknown unit {other:?}: use KiB, MiB, GiB, TiB")),
    };
    let value: f64 = number.parse().map_err(|_| format!("{number:?} is not a number"))?;
    let bytes = value * factor as f64;
    if !(0.0..=1e15).contains(&bytes) {
        return Err("out of range".into());
    }
    Ok(bytes as u64)
}

/// Parses a duration, and returns its seconds: "90s", "15m", "8h", "30d".
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    let units = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)];
    let seconds = units.into_iter().find_map(|(unit, factor)| {
        text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(factor).filter(|s| *s > 0)
    });
    seconds.ok_or_else(|| "a whole number with its unit, such as 90s, 15m, 8h or 30d".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_as_people_write_them() {
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert_eq!(parse_bytes("64KiB"), Ok(65536));
        assert_eq!(parse_bytes("1.5g"), Ok(3 << 29));
        assert_eq!(parse_bytes("10MB"), Ok(10_000_000));
        assert!(parse_bytes("ten").is_err());
        assert!(parse_bytes("5 parsecs").is_err());
    }
}
