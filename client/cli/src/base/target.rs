//! Options that `ebb` and `ebb-bench` share: which cluster, and the format of the output.

use clap::Args;
use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser};
use ebb_values::expand_home;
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

/// Parses a path that may begin with `~`.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(expand_home)
}

/// Like [`path_parser`], but the path may be empty, as that of an empty variable is.
pub fn maybe_empty_path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(expand_home)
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

/// Parses a duration from 1 to `seconds_max` seconds, and returns its seconds.
pub fn parse_interval_s(text: &str, seconds_max: u64) -> Result<u64, String> {
    let seconds = Some(ebb_values::parse_seconds(text)?).filter(|s| (1..=seconds_max).contains(s));
    seconds.ok_or_else(|| format!("write a duration from 1s to {seconds_max}s"))
}
