//! `ebb du` shows how much of a subtree is cached, kept, and not in the bucket yet.

use super::paths::Route;
use super::session::subtrees_at;
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::output::{self, format_bytes, format_count};
use ebb_cli::target::GlobalOptions;
use ebb_client::Subtree;
use ebb_metaplane_protocol::totals::{TOTALS_PER_PAGE_MAX, Totals, TotalsQuery};
use serde::Serialize;

/// The command-line arguments of `ebb du`.
#[derive(Args, Debug)]
pub(crate) struct DuArgs {
    /// Files or directories, in the cluster or in a mount
    #[arg(default_value = "/", value_name = "PATH")]
    pub paths: Vec<String>,
    /// Show only the total of each path, not its entries
    #[arg(short, long)]
    pub summarize: bool,
}

#[derive(Serialize)]
struct EntryReport {
    name: String,
    #[serde(rename = "directory")]
    is_dir: bool,
    #[serde(flatten)]
    totals: Totals,
}

/// The answer for one path. `ebb du --json` prints a list of these.
#[derive(Default, Serialize)]
struct PathReport {
    path: String,
    #[serde(flatten)]
    totals: Totals,
    pending_deletes: u64,
    entries: Vec<EntryReport>,
}

/// Runs the command `ebb du`.
pub(crate) async fn du_command(
    cli: &GlobalOptions,
    args: &DuArgs,
    route: Route,
) -> Result<(), CliError> {
    let mut reports = Vec::new();
    for subtree in subtrees_at(cli, route, &args.paths).await? {
        let spinner = output::spinner(&format!("counting {}", subtree.path), cli.json);
        let report = count(&subtree, if args.summarize { 0 } else { TOTALS_PER_PAGE_MAX }).await;
        spinner.finish_and_clear();
        // A mount's errors have the path already.
        let with_path =
            |e: CliError| if route == Route::Mounts { e } else { e.context(&subtree.path) };
        reports.push(report.map_err(with_path)?);
    }
    let mut sum = Totals::default();
    reports.iter().for_each(|report| sum.add(&report.totals));
    if cli.json {
        output::print_json(&reports)?;
    } else {
        print_table(&reports)?;
        let deletes = reports.iter().map(|report| report.pending_deletes).sum();
        conclusions(&sum, deletes).try_for_each(|line| output::print_line(&line))?;
    }
    match sum.denied_dir_count {
        0 => Ok(()),
        count => Err(CliError::new(format!(
            "left out {} that you may not read",
            format_count(count, "directory")
        ))),
    }
}

async fn count(subtree: &Subtree, limit: u32) -> Result<PathReport, CliError> {
    let mut report = PathReport { path: subtree.path.clone(), ..PathReport::default() };
    let mut after = Vec::new();
    loop {
        let is_first = after.is_empty();
        let query = TotalsQuery { after: after.clone(), limit, is_exact: is_first };
        let mut page = subtree.totals(query).await?;
        if is_first {
            (report.totals, report.pending_deletes) = (page.own, page.pending_delete_count);
        }
        page.entries.retain(|entry| entry.name > after);
        if page.has_more && page.entries.is_empty() {
            return Err(CliError::new(
                "too many of its names begin with the same 230 bytes: use --summarize, or a token",
            ));
        }
        for entry in page.entries {
            report.totals.add(&entry.totals);
            let name = String::from_utf8_lossy(&entry.name).into_owned();
            report.entries.push(EntryReport { name, is_dir: entry.is_dir, totals: entry.totals });
            after = entry.name;
        }
        if !page.has_more {
            return Ok(report);
        }
    }
}

fn print_table(reports: &[PathReport]) -> Result<(), CliError> {
    let line = |[size, cached, kept, dirty]: [String; 4], path: &str| {
        let path = output::escape_control_chars(path);
        format!("{size:>10}  {cached:>10}  {kept:>10}  {dirty:>13}  {path}\n")
    };
    let mut table = line(["size", "cached", "kept", "not in bucket"].map(String::from), "path");
    for report in reports {
        let dir = report.path.trim_end_matches('/');
        let rows = report.entries.iter().map(|EntryReport { name, is_dir, totals }| {
            (totals, format!("{dir}/{name}{}", if *is_dir { "/" } else { "" }))
        });
        for (totals, path) in rows.chain([(&report.totals, report.path.clone())]) {
            table += &line(cells(totals), &format!("{path}{}", remark(totals)));
        }
    }
    output::print_lines(table.trim_end())
}

fn cells(totals: &Totals) -> [String; 4] {
    let bytes_or_dash = |bytes| if bytes == 0 { "-".to_owned() } else { format_bytes(bytes) };
    let dirty = match (totals.dirty_bytes, totals.dirty_count) {
        (0, count @ 1..) => format_count(count, "change"),
        (bytes, _) => bytes_or_dash(bytes),
    };
    let [cached, kept] = [totals.cached_bytes, totals.kept_bytes].map(bytes_or_dash);
    [format_bytes(totals.bytes), cached, kept, dirty]
}

fn remark(totals: &Totals) -> &'static str {
    match totals {
        Totals { denied_dir_count: 1.., .. } => "  (not all readable)",
        Totals { unlisted_dir_count: 1.., .. } => "  (not all listed)",
        _ => "",
    }
}

/// The sentences below the table.
fn conclusions(sum: &Totals, pending_deletes: u64) -> impl Iterator<Item = String> {
    let changes = sum.dirty_count.saturating_sub(sum.dirty_in_job_count);
    let lacking = [(changes, "change"), (pending_deletes, "delete")];
    let lacking = lacking.iter().filter(|(count, _)| *count > 0);
    let lacking = Vec::from_iter(lacking.map(|(count, noun)| format_count(*count, noun)));
    let safety = match lacking.join(" and ") {
        all if !all.is_empty() => format!("The bucket lacks {all}: `ebb flush --wait` sends them."),
        _ if sum.dirty_in_job_count > 0 => {
            "A job's files never go to the bucket: `ebb job keep` copies them out.".to_owned()
        }
        _ if sum.denied_dir_count + sum.unlisted_dir_count > 0 => {
            "All that is counted here is in the bucket.".to_owned()
        }
        _ => "Everything here is in the bucket.".to_owned(),
    };
    let unlisted = (sum.unlisted_dir_count > 0).then(|| {
        format!(
            "The bucket may have more files in {}. `find` in a mount lists them, and `ebb warm` \
             also fetches them.",
            format_count(sum.unlisted_dir_count, "directory")
        )
    });
    let silent = (sum.silent_file_count > 0).then(|| {
        let files = format_count(sum.silent_file_count, "file");
        format!("A node doesn't answer, so more of {files} may be cached.")
    });
    let links = (sum.link_count > 0).then(|| {
        format!(
            "There may be more behind {}, which `du` doesn't follow.",
            format_count(sum.link_count, "symbolic link")
        )
    });
    [Some(safety), links, unlisted, silent].into_iter().flatten()
}
