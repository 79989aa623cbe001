//! `ebb usage` and `ebb cache clear` (docs/run/USERS.md).

use super::volume::fetch_volumes;
use crate::files::session::{error_with_path, with_session};
use clap::{Args, Subcommand};
use ebb_cli::admin::{send_admin_call, send_admin_call_with_timeout};
use ebb_cli::clock::now_s;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_client::{JobInfo, UnixNanos};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::bill::{BillLine, StorageByteMillis};
use ebb_values::parse_period_s;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeout for clearing the cache of one directory tree. The timeout is long, because the tree's
/// dirty data is first flushed to S3, which may take hours.
const CLEAR_CACHE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// The command-line arguments of `ebb usage`.
#[derive(Args, Debug)]
pub(crate) struct UsageBillArgs {
    /// Show only this user's bill; with a token, you always get the bill of the token's user
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Start of the billing period, rounded down to the hour: a time ago, such as 8h or 30d, or a
    /// date in UTC, such as 2026-12-01
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_billing_period_start)]
    pub since: u64,
    /// Print CSV, with usage in byte-seconds
    #[arg(long, conflicts_with = "json")]
    pub csv: bool,
}

/// Parses a duration before now, or a time, into seconds since 1970.
fn parse_billing_period_start(text: &str) -> Result<u64, String> {
    parse_period_s(text).map(|seconds| now_s().saturating_sub(seconds)).or_else(|why| {
        let unix_ms = ebb_cli::clock::parse_time_ms(text);
        Ok(unix_ms.map_err(|_| why + ", or a day: 2026-12-01")?.max(0) as u64 / 1000)
    })
}

/// The subcommands of `ebb cache`.
#[derive(Subcommand, Debug)]
pub(crate) enum CacheCommand {
    /// Flush a user's volumes, compare them with the bucket, and drop their data from the nodes
    Clear {
        /// User whose cached data to drop; default: the user of your token
        #[arg(long, value_name = "USER")]
        user: Option<String>,
        /// Instead, empty your local cache in DIR, the `cache_dir` of mounts on this machine
        #[arg(long, value_name = "DIR", conflicts_with = "user")]
        #[arg(value_parser = ebb_cli::target::path_parser())]
        local: Option<PathBuf>,
    },
}

/// Runs `ebb cache clear --local`, which needs no cluster.
fn clear_local_cache(cli: &GlobalOptions, dir: &Path) -> Result<(), CliError> {
    let name = dir.display();
    let freed = ebb_client::clear_local_cache(dir)
        .map_err(|e| CliError::new(format!("cannot clear the local cache in {name}: {e}")))?;
    if cli.json {
        return output::print_json(&serde_json::json!({ "freed_bytes": freed }));
    }
    output::print_line(&format!("freed {} in {name}", output::format_bytes(freed)))
}

/// Converts a usage to byte-seconds, in the order: stored, cached on devices, cached in memory.
fn usage_as_byte_seconds(used: StorageByteMillis) -> [f64; 3] {
    [used.stored, used.device, used.memory].map(|byte_ms| (byte_ms / 1_000) as f64)
}

/// Formats a number of byte-seconds for people, such as "1.5 GiB·h" or "12 MiB·s".
fn format_byte_seconds(byte_seconds: f64) -> String {
    match byte_seconds < 3_600.0 * f64::from(1 << 30) {
        true => format!("{}·s", output::format_bytes(byte_seconds as u64)),
        false => format!("{}·h", output::format_bytes((byte_seconds / 3_600.0) as u64)),
    }
}

/// The usage in byte-seconds, for `--json`.
pub(crate) fn byte_seconds_json(used: StorageByteMillis) -> serde_json::Value {
    let [stored, device, memory] = usage_as_byte_seconds(used);
    serde_json::json!({ "stored": stored, "cached_device": device, "cached_memory": memory })
}

pub(crate) fn bill_line_json(line: &BillLine) -> serde_json::Value {
    let user = Some(&line.user).filter(|user| !user.is_empty());
    let mut byte_seconds = byte_seconds_json(line.used);
    let [.., kept] = columns_of_line(line);
    byte_seconds["kept"] = kept.into();
    serde_json::json!({ "user": user, "path": line.path, "byte_seconds": byte_seconds })
}

/// The byte-seconds of a line: stored, on devices, in memory, and kept.
fn columns_of_line(line: &BillLine) -> [f64; 4] {
    let [stored, device, memory] = usage_as_byte_seconds(line.used);
    [stored, device, memory, (line.kept / 1_000) as f64]
}

/// A sentence about the storage and the cache that a job has used so far.
pub(crate) fn job_usage_text(job: &JobInfo) -> String {
    let [stored, device, memory] = usage_as_byte_seconds(job.billed_usage);
    let (peak, cached) =
        (output::format_bytes(job.peak_total_file_bytes), format_byte_seconds(device + memory));
    format!(
        "{} used {} stored and {cached} cached, with {peak} at most",
        job.dir_name(),
        format_byte_seconds(stored)
    )
}

fn csv_field(text: &str) -> String {
    if text.contains([',', '"']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text.into()
    }
}

/// Fetches the lines of the usage bill for the period from `since` (in seconds since 1970) until
/// now.
pub(crate) async fn fetch_bill(
    meta: &ebb_rpc::MetaClient,
    since: u64,
    user: Option<String>,
) -> Result<Vec<BillLine>, CliError> {
    let since = UnixNanos(i64::try_from(since).unwrap_or(i64::MAX).saturating_mul(1_000_000_000));
    Ok(send_admin_call(meta, AdminCall::Usage { since, user }).await?.into_usage()?)
}

/// Runs the command `ebb usage`.
pub(crate) async fn usage_command(
    cli: &GlobalOptions,
    args: &UsageBillArgs,
) -> Result<(), CliError> {
    let lines = fetch_bill(&find::admin_meta_client(cli)?, args.since, args.user.clone()).await?;
    if cli.json {
        return output::print_json(&lines.iter().map(bill_line_json).collect::<Vec<_>>());
    }
    if args.csv {
        output::print_line(
            "user,path,stored_byte_s,cached_device_byte_s,cached_memory_byte_s,kept_byte_s",
        )?;
        return lines.iter().try_for_each(|line| {
            let [stored, device, memory, kept] = columns_of_line(line);
            let (user, path) = (&line.user, csv_field(&line.path));
            output::print_line(&format!("{user},{path},{stored},{device},{memory},{kept}"))
        });
    }
    let width = lines.iter().map(|line| line.path.chars().count() + 2).fold(16, usize::max);
    let row = |name: &str, amounts: [String; 4]| {
        let amounts = amounts.map(|amount| format!("{amount:>14}")).join(" ");
        output::print_line(&format!("{name:<width$} {amounts}"))
    };
    row("", ["stored", "on devices", "in memory", "kept"].map(String::from))?;
    for of_user in lines.chunk_by(|a, b| a.user == b.user) {
        let mut sum = of_user[0].clone();
        of_user[1..].iter().for_each(|line| sum.add_usage_of(line));
        let user = if sum.user.is_empty() { "(operators)" } else { &sum.user };
        row(user, columns_of_line(&sum).map(format_byte_seconds))?;
        for line in of_user {
            row(&format!("  {}", line.path), columns_of_line(line).map(format_byte_seconds))?;
        }
    }
    Ok(())
}

/// Runs the command `ebb cache`.
pub(crate) async fn clear_cache_command(
    cli: &GlobalOptions,
    args: &CacheCommand,
) -> Result<(), CliError> {
    let CacheCommand::Clear { user, local } = args;
    if let Some(dir) = local {
        return clear_local_cache(cli, dir);
    }
    let token_user = find::user_of_token(cli)?;
    let user = user.clone().or(token_user).ok_or_else(|| {
        CliError::usage("give --user; `ebb evict PATH` drops the cache of any directory")
    })?;
    let meta = find::admin_meta_client(cli)?;
    let mut paths = Vec::new();
    let spinner = output::spinner("clearing the cache", cli.json);
    for volume in
        fetch_volumes(&meta).await?.into_iter().filter(|v| v.owner.as_ref() == Some(&user))
    {
        let path = format!("/{}", volume.path);
        spinner.set_message(format!("clearing the cache of {path}"));
        let top = with_session(cli, async |fs| {
            fs.resolve(path.as_bytes()).await.map_err(error_with_path(&path))
        });
        let call = AdminCall::Clear { inode: top.await?.inode };
        let cleared = send_admin_call_with_timeout(&meta, call, CLEAR_CACHE_TIMEOUT).await;
        cleared.map_err(|e| e.context(&path))?;
        paths.push(path);
    }
    spinner.finish_and_clear();
    match paths.as_slice() {
        [] => Err(CliError::new(format!("{user} owns none of the volumes of `ebb volume list`"))),
        _ if cli.json => output::print_json(&serde_json::json!({ "cleared": paths })),
        _ => output::print_line(&format!("cleared the cache of {}", paths.join(", "))),
    }
}
