//! `ebb stats`: what a mount waits for, and its calls, files, requests and memory, live or for one
//! command.

use ebb_cli::child::{CaughtSignals, exit_code, forward_signal};
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_cli::target::GlobalOptions;
use ebb_client::WaitCause;
use ebb_fuse::{LATENCY_BUCKET_BOUNDS_US, MountActivity, MountStats, PassthroughStats};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Pause between two reads of a mount's stats after the measured command has ended. The stats are
/// final when two reads agree, or after [`STATS_SETTLE_TIMEOUT`]. The wait is needed because the
/// kernel closes a program's files after the program's exit.
const STATS_SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const STATS_SETTLE_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of the busiest files in the table. `--json` has all that the mount remembers.
const BUSY_FILE_ROWS_MAX: usize = 5;

/// The command-line arguments of `ebb stats`.
#[derive(clap::Args, Debug)]
pub(crate) struct StatsArgs {
    /// The mount point, or a path below it
    mount: PathBuf,
    /// Print the totals since the mount started, and exit; the default if not in a terminal
    #[arg(long, conflicts_with_all = ["every", "command"])]
    once: bool,
    /// Print the stats of the last interval every SECONDS seconds; default in a terminal: 1
    #[arg(long, value_name = "SECONDS", conflicts_with = "command")]
    #[arg(value_parser = |text: &str| ebb_cli::target::parse_interval_s(text, 86_400))]
    every: Option<u64>,
    /// Run this command, and print the stats of its run to standard error
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs the command `ebb stats`.
pub(crate) async fn stats_command(cli: &GlobalOptions, args: &StatsArgs) -> Result<(), CliError> {
    let mount = find_containing_mount_point(&args.mount)?;
    let first = read_mount_stats(&mount)?;
    if !args.command.is_empty() {
        return run_child_and_print_stats(cli, &mount, &first, &args.command).await;
    }
    let is_screen = std::io::stdout().is_terminal() && !cli.json;
    match args.every.or((is_screen && !args.once).then_some(1)) {
        Some(seconds) => {
            print_stats_periodically(cli, &mount, first, Duration::from_secs(seconds), is_screen)
                .await
        }
        None if cli.json => output::print_json(&first),
        None => {
            output::print_lines(&format_stats_table(&mount, "since it was mounted", &first, None))
        }
    }
}

/// The mount point of the Ebbtide mount that contains `path`.
fn find_containing_mount_point(path: &Path) -> Result<PathBuf, CliError> {
    let mounts = ebb_fuse::mounts();
    // First compare `path` with the mount table, without a stat: a stat would be counted in the
    // mount's stats, and would hang if the cluster doesn't answer.
    let point_of =
        |path: &Path| path.ancestors().find_map(|dir| mounts.iter().find(|m| *m == dir)).cloned();
    let absolute =
        std::path::absolute(path).ok().filter(|path| !path.iter().any(|name| name == ".."));
    if let Some(point) = absolute.and_then(|path| point_of(&path)) {
        return Ok(point);
    }
    let name = path.display();
    let real = path.canonicalize().map_err(|e| CliError::usage(format!("{name}: {e}")))?;
    point_of(&real).ok_or_else(|| {
        let known: Vec<_> = mounts.iter().map(|mount| mount.display().to_string()).collect();
        CliError::usage(match known.is_empty() {
            true => format!("{name} is no Ebbtide mount: `ebb mount DIR` makes one"),
            false => format!("{name} is no Ebbtide mount; these are: {}", known.join(", ")),
        })
    })
}

fn read_mount_stats(mount: &Path) -> Result<MountStats, CliError> {
    MountStats::read(mount).map(|stats| stats.with_prefetch(mount).with_activity(mount)).map_err(
        |e| {
            let name = mount.display();
            CliError::new(match e.raw_os_error() {
                Some(nix::libc::ENOTCONN | nix::libc::ECONNABORTED) => {
                    format!(
                        "the process of the mount {name} has died: `ebb mount {name}` mounts anew"
                    )
                }
                Some(nix::libc::EKEYREJECTED) => {
                    format!("the cluster refuses the token of {name}: put a new one into its file")
                }
                Some(nix::libc::EACCES) => format!("{name} is the mount of another user"),
                _ if !ebb_fuse::mounts().iter().any(|known| known == mount) => {
                    format!("{name} was unmounted")
                }
                _ => format!("{name} has no stats ({e}): if an older ebb serves it, mount it anew"),
            })
        },
    )
}

/// Reads a mount's stats. Fails if the mount is now served by another process than when `earlier`
/// was read, because the counters have then restarted.
fn read_stats_unless_restarted(mount: &Path, earlier: &MountStats) -> Result<MountStats, CliError> {
    let now = read_mount_stats(mount)?;
    if now.pid != earlier.pid {
        return Err(CliError::new(format!("{} was mounted anew", mount.display())));
    }
    Ok(now)
}

/// Prints the mount's stats once per `period`, until a signal ends the process, or the stats can't
/// be read or printed.
async fn print_stats_periodically(
    cli: &GlobalOptions,
    mount: &Path,
    mut last: MountStats,
    period: Duration,
    is_screen: bool,
) -> Result<(), CliError> {
    let mut last_period = MountStats::default();
    loop {
        if is_screen {
            // Redraw in place: the escape sequences move the cursor to the top, clear the rest of
            // each line, and clear the lines below.
            let text = format_stats_table(
                mount,
                "since it was mounted; Ctrl-C ends",
                &last,
                Some(&last_period),
            );
            let text = output::filter_lines(&text, output::replace_control_chars);
            let text = text.trim_end().replace('\n', "\x1b[K\n");
            writeln!(std::io::stdout(), "\x1b[H{text}\x1b[J")
                .map_err(|e| CliError::from_stdout_error(&e))?;
        }
        tokio::time::sleep(period).await;
        let now = read_stats_unless_restarted(mount, &last)?;
        (last_period, last) = (now.delta_since(&last), now);
        if cli.json {
            output::print_json_line(&serde_json::json!(last_period))?;
        } else if !is_screen {
            output::print_lines(
                &(format_stats_table(mount, "in this period", &last_period, None) + "\n"),
            )?;
        }
    }
}

/// Runs a command, prints the stats of its run, and exits with the command's exit code.
async fn run_child_and_print_stats(
    cli: &GlobalOptions,
    mount: &Path,
    before: &MountStats,
    command: &[OsString],
) -> Result<(), CliError> {
    let name = command[0].to_string_lossy();
    let failed = |e: std::io::Error| CliError::with_code(format!("cannot run {name}: {e}"), 127);
    let mut signals = CaughtSignals::catch(&[Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT])?;
    let mut child = tokio::process::Command::new(&command[0]);
    if cli.json {
        // Send the command's output to standard error, so that standard output has only the JSON
        // stats.
        child.stdout(std::io::stderr());
    }
    let mut child = child.args(&command[1..]).spawn().map_err(failed)?;
    let ended = loop {
        tokio::select! {
            ended = child.wait() => break ended.map_err(failed)?,
            signal = signals.next() => forward_signal(&child, signal),
        }
    };
    let during = wait_for_stats_to_settle(mount, before).await?.delta_since(before);
    if cli.json {
        output::print_json(&during)?;
    } else {
        let text = format_stats_table(mount, &format!("while {name} ran"), &during, None);
        output::print_note_lines(&format!("\n{text}"));
    }
    match exit_code(ended) {
        0 => Ok(()),
        code => std::process::exit(code.into()),
    }
}

/// Waits until the last FUSE calls of a finished command have arrived, for about
/// `STATS_SETTLE_TIMEOUT` at most, and returns the mount's stats. The elapsed time in the result
/// excludes this wait.
async fn wait_for_stats_to_settle(
    mount: &Path,
    before: &MountStats,
) -> Result<MountStats, CliError> {
    let (mut last, begun) = (read_stats_unless_restarted(mount, before)?, Instant::now());
    loop {
        tokio::time::sleep(STATS_SETTLE_POLL_INTERVAL).await;
        let now = MountStats {
            elapsed_ms: last.elapsed_ms,
            ..read_stats_unless_restarted(mount, before)?
        };
        if now.calls == last.calls || begun.elapsed() > STATS_SETTLE_TIMEOUT {
            return Ok(now);
        }
        last = now;
    }
}

/// Formats a duration in microseconds for people, such as "35 µs", "1.2 ms" or "4.0 s".
fn format_duration_us(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

fn format_mean_duration(total_us: u64, count: u64) -> String {
    total_us.checked_div(count).map_or("-".into(), format_duration_us)
}

/// Formats a cache hit rate, such as "98 % of 1200 reads".
fn format_cache_hit_rate(hits: u64, total: u64, unit_name: &str) -> String {
    (hits * 100)
        .checked_div(total)
        .map_or(format!("no {unit_name}"), |n| format!("{n} % of {total} {unit_name}"))
}

/// Formats a line for each group of waiting calls, such as "1 read has waited 6 s for S3: …".
fn format_waiting_calls(activity: &MountActivity) -> String {
    let mut text = String::new();
    for calls in &activity.waiting {
        let subject = match calls.count {
            1 => format!("1 {} has waited", calls.call),
            count => format!("{count} {} calls have waited up to", calls.call),
        };
        let cause = match calls.waits_for {
            WaitCause::S3 => "S3",
            WaitCause::Space => "room on the data nodes, which uploads to S3 must make",
            WaitCause::DataNode => "a data node",
            WaitCause::Leader => "the metadata leader",
            WaitCause::S3OrClient => "S3 or another client, at the metadata leader",
            WaitCause::Lock => "another program's lock",
        };
        let file = calls.file.as_deref().unwrap_or("(a file of somebody else)");
        let process = calls.process_name.as_ref().zip(calls.process_id);
        let process = process.map(|(name, id)| format!(" ({name}, pid {id})")).unwrap_or_default();
        let time = output::format_duration_ms(calls.waited_ms);
        let line = format!("{subject} {time} for {cause}: {file}{process}");
        let _ = write!(text, "\n{}", output::replace_control_chars(&line));
    }
    let shown = activity.waiting.iter().map(|calls| calls.count).sum();
    if activity.waiting_count > shown {
        let _ = write!(text, "\nand {} more", activity.waiting_count - shown);
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// Formats the table of the files whose calls have taken the most time.
fn format_busiest_files(activity: &MountActivity, title: &str) -> String {
    let row = |[calls, time, read, written, file]: [&str; 5]| {
        format!("\n{calls:>9}{time:>11}{read:>12}{written:>12}  {file}")
    };
    let mut text = String::new();
    for busy in activity.busiest_files.iter().take(BUSY_FILE_ROWS_MAX) {
        let [read, written] = [busy.read_bytes, busy.written_bytes].map(output::format_bytes);
        let (calls, time) = (busy.calls.to_string(), format_duration_us(busy.total_us));
        text += &row([&calls, &time, &read, &written, &output::replace_control_chars(&busy.file)]);
    }
    let head = row(["calls", "time", "read", "written", title]);
    if text.is_empty() { text } else { format!("\n{head}{text}") }
}

/// Formats a mount's counters, `stats`, as a text table. The table has a column of rates per
/// second. A live display passes the counters of its latest interval as `last_period`, to show
/// current rates. Without `last_period`, the rates are averages over all of `stats`.
fn format_stats_table(
    mount: &Path,
    when: &str,
    stats: &MountStats,
    last_period: Option<&MountStats>,
) -> String {
    let rate_source = last_period.unwrap_or(stats);
    let rate = |count: u64| (count * 1_000 / rate_source.elapsed_ms.max(1)).to_string();
    let rate_head = if last_period.is_some() { "now/s" } else { "per s" };
    let mut text =
        format!("{}: {} {when}\n", mount.display(), format_duration_us(stats.elapsed_ms * 1_000));
    text += &format_waiting_calls(&stats.activity);
    let mut row = |name: &str, cells: [&str; 5]| {
        let [count, rate, total, mean, last] = cells;
        let _ = write!(text, "\n{name:<16}{count:>10}{rate:>9}{total:>11}{mean:>11}{last:>12}");
        text.truncate(text.trim_end_matches(' ').len());
    };
    row("call", ["count", rate_head, "time", "mean", "99 % within"]);
    let mut calls: Vec<_> = stats.calls.iter().collect();
    calls.sort_by_key(|(_, calls)| std::cmp::Reverse(calls.total_us));
    for (name, calls) in calls {
        let longest = || {
            format!(
                "> {}",
                format_duration_us(LATENCY_BUCKET_BOUNDS_US[LATENCY_BUCKET_BOUNDS_US.len() - 1])
            )
        };
        let within = match calls.completed_count() {
            0 => "-".into(),
            _ => calls.latency_percentile_us(99).map_or_else(longest, format_duration_us),
        };
        let rate = rate(rate_source.calls.get(name).map_or(0, |calls| calls.count));
        let (total, mean) = (
            format_duration_us(calls.total_us),
            format_mean_duration(calls.total_us, calls.completed_count()),
        );
        row(name, [&calls.count.to_string(), &rate, &total, &mean, &within]);
    }
    row("", [""; 5]);
    row("request", ["count", rate_head, "time", "mean", "data"]);
    let c = &stats.client;
    for ((to, kind, sent), (.., recent)) in c
        .request_stats_by_target_and_kind()
        .into_iter()
        .zip(rate_source.client.request_stats_by_target_and_kind())
    {
        let name = format!("{} {kind}", if to == "s3" { "S3" } else { to });
        let data = if sent.bytes == 0 { String::new() } else { output::format_bytes(sent.bytes) };
        let (total, mean) =
            (format_duration_us(sent.total_us), format_mean_duration(sent.total_us, sent.count));
        row(&name, [&sent.count.to_string(), &rate(recent.count), &total, &mean, &data]);
    }
    let title = if last_period.is_some() { "busiest files now" } else { "busiest files" };
    text += &format_busiest_files(&rate_source.activity, title);
    let _ = write!(
        text,
        "\n\ncache hits      {} at the nodes; {} in the mount\n\
         memory          {} (at most {}): {} to be written, {} read ahead",
        format_cache_hit_rate(
            c.node_reads.count.saturating_sub(c.s3_reads.count),
            c.node_reads.count,
            "reads"
        ),
        format_cache_hit_rate(c.metadata_hits, c.metadata_hits + c.metadata_misses, "look-ups"),
        output::format_bytes(stats.resident_bytes),
        output::format_bytes(stats.resident_bytes_max),
        output::format_bytes(c.write_buffer_bytes),
        output::format_bytes(c.read_buffer_bytes),
    );
    let (scale, limit) = (c.buffer_scale, c.buffer_scale_limit);
    let _ = write!(
        text,
        "\nbuffer scale    {scale} (its machine or the option `memory` allows {limit})"
    );
    if let Some(totals) = stats.prefetch.and_then(output::format_prefetch) {
        let _ = write!(text, "\nprefetched      {totals} (by the cluster, for all clients)");
    }
    if c.queues_changes {
        text.push_str("\nnowsync         a close or rename may return before it is durable");
    }
    if c.stuck_write_bytes > 0 {
        let bytes = output::format_bytes(c.stuck_write_bytes);
        let _ = write!(text, "\nstuck writes    {bytes} wait for a server: see `ebb status`");
    }
    if let Some(cache) = &stats.local_cache {
        let _ = write!(
            text,
            "\nlocal cache     {}: {} read, {} stored, {} skipped",
            format_cache_hit_rate(cache.hits, cache.hits + cache.misses, "reads"),
            output::format_bytes(cache.hit_bytes),
            output::format_bytes(cache.stored_bytes),
            output::format_bytes(cache.skipped_bytes),
        );
        if let Some(problem) = &cache.last_problem {
            let _ = write!(text, "\nlast problem    {problem}");
        }
    }
    let PassthroughStats { frozen_opens, backing_ids, problem, .. } = &stats.passthrough;
    if frozen_opens + backing_ids > 0 {
        let _ = write!(text, "\npassthrough     {frozen_opens} opens, {backing_ids} files now");
    }
    if let Some(problem) = problem {
        let _ = write!(text, "\nno passthrough  {problem}");
    }
    let log = std::fs::read_link(format!("/proc/{}/fd/2", stats.pid)).ok();
    if let Some(log) = log.filter(|log| log.extension().is_some_and(|ending| ending == "log")) {
        let _ = write!(text, "\nlog             {}", log.display());
    }
    text
}
