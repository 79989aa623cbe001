//! `ebb fsck` without `--device`: checks a running cluster's namespace, and compares the dirty data
//! on the data nodes with the namespace.

use crate::cluster::meta::fetch_sharding_stats;
use ebb_cli::admin::send_admin_call_to_shard;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::check::{
    FINDINGS_PER_CALL_MAX, FsckFinding, FsckProgress, FsckScanCounts, Repair, StrayDirtyData,
    StrayDirtyDataReport,
};
use ebb_rpc::MetaClient;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout of one call to a metadata leader. The first call also waits until any other running
/// namespace check has ended.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of findings that the text output lists. The rest are only counted.
const LISTED_FINDINGS_MAX: usize = 20;
/// Maximum number of rounds of repairing and checking again. Several rounds are needed, because a
/// repair can reveal further faults.
const REPAIR_ROUNDS_MAX: usize = 20;
/// Maximum number of scans for stray data: dirty data on a data node that the namespace doesn't
/// list as dirty. The scan is repeated to give the nodes time to drop data that they no longer
/// need. Only data that all scans find is reported.
const STRAY_DATA_SCANS_MAX: usize = 30;
const STRAY_DATA_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// The result of checking the namespace once, summed over all metadata shards.
#[derive(Default)]
struct NamespaceCheckResult {
    checked_counts: FsckScanCounts,
    findings: Vec<FsckFinding>,
    /// The repairs for each metadata shard, in the order of the shards.
    repairs_by_shard: Vec<Vec<Repair>>,
    /// Number of further findings that the metadata leaders counted but didn't describe.
    omitted_finding_count: u64,
}

/// Checks the namespace, and repairs it if `repair` is set. Fails if something is still wrong.
pub(crate) async fn fsck_namespace(cli: &GlobalOptions, repair: bool) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let mut outcome = check_all_shards(cli, &meta).await?;
    let first_summary = count_findings_by_rule(&outcome);
    if !cli.json {
        print_check_result(&outcome)?;
    }
    let mut repairs = 0;
    for _ in 0..REPAIR_ROUNDS_MAX {
        if !repair || outcome.repairs_by_shard.iter().all(Vec::is_empty) {
            break;
        }
        for (shard, of_shard) in (0..).zip(&outcome.repairs_by_shard) {
            repairs += of_shard.len();
            for batch in of_shard.chunks(FINDINGS_PER_CALL_MAX) {
                let request = AdminCall::Repair(batch.to_vec());
                send_admin_call_to_shard(&meta, shard, request, LEADER_CALL_TIMEOUT).await?;
            }
        }
        outcome = check_all_shards(cli, &meta).await?;
    }
    let strays = find_stray_data_on_nodes(cli, &meta).await?;
    let remaining = outcome.findings.len() as u64 + outcome.omitted_finding_count;
    if cli.json {
        output::print_json(&json!({
            "checked": outcome.checked_counts,
            "found": first_summary,
            "repairs": repairs,
            "left": count_findings_by_rule(&outcome),
            "findings": outcome.findings.iter().map(finding_json).collect::<Vec<_>>(),
            "not_named": outcome.omitted_finding_count,
            "nodes": strays,
        }))?;
    } else {
        if repairs > 0 {
            output::print_line(&format!("{repairs} repairs were made"))?;
            print_check_result(&outcome)?;
        }
        print_stray_data_on_nodes(&strays)?;
        if remaining == 0 && strays.strays.is_empty() {
            output::print_line("sound")?;
        }
    }
    let known = strays.strays.iter().filter(|s| s.known).count();
    if known > 0 {
        return Err(CliError::new(format!(
            "data nodes have dirty data of {known} files that the namespace calls stored in S3: copy them elsewhere \
             with `ebb cp` before anything writes to them, and please report this bug"
        )));
    }
    if remaining == 0 && !strays.strays.is_empty() {
        let gone = strays.strays.len();
        return Err(CliError::new(format!(
            "data nodes still have dirty data of {gone} removed files"
        )));
    }
    match (remaining, repair) {
        (0, _) => Ok(()),
        (n, false) => {
            Err(CliError::new(format!("{n} findings: `ebb fsck --repair` repairs what it can")))
        }
        (n, true) => Err(CliError::new(format!("{n} findings are left that can't be repaired"))),
    }
}

async fn fetch_check_progress(
    meta: &MetaClient,
    shard: u8,
    check: Option<u64>,
) -> Result<FsckProgress, CliError> {
    let call = AdminCall::Check(check);
    Ok(send_admin_call_to_shard(meta, shard, call, LEADER_CALL_TIMEOUT).await?.into_check()?)
}

async fn check_all_shards(
    cli: &GlobalOptions,
    meta: &MetaClient,
) -> Result<NamespaceCheckResult, CliError> {
    let bar = output::item_progress_bar("checking the namespace", cli.json);
    let mut all = NamespaceCheckResult::default();
    for shard in 0..fetch_sharding_stats(meta).await?.0 {
        let (mut repairs, mut next) = (Vec::new(), None);
        loop {
            let p = fetch_check_progress(meta, shard, next).await?;
            next = Some(p.check_id);
            bar.set_length(
                all.checked_counts.records + p.estimated_total_records.max(p.scan_counts.records),
            );
            bar.set_position(all.checked_counts.records + p.scan_counts.records);
            repairs.extend(p.findings.iter().filter_map(|f| f.repair.clone()));
            all.findings.extend(p.findings);
            if p.is_done {
                all.checked_counts.merge(&p.scan_counts);
                all.omitted_finding_count += p.omitted_finding_count;
                break;
            }
        }
        all.repairs_by_shard.push(repairs);
    }
    bar.finish_and_clear();
    Ok(all)
}

/// Finds strays: dirty data on the nodes that the namespace doesn't list as dirty. Repeats the
/// scan, and keeps only the strays that every scan has found, because a node may be about to drop
/// the others.
async fn find_stray_data_on_nodes(
    cli: &GlobalOptions,
    meta: &MetaClient,
) -> Result<StrayDirtyDataReport, CliError> {
    let spinner = output::spinner("comparing with the data nodes", cli.json);
    let mut last: Option<StrayDirtyDataReport> = None;
    for _ in 0..STRAY_DATA_SCANS_MAX {
        let reply = send_admin_call_to_shard(meta, 0, AdminCall::StrayData, LEADER_CALL_TIMEOUT);
        let mut now = reply.await?.into_stray_data()?;
        if let Some(before) = &last {
            now.strays.retain(|s| before.strays.contains(s));
        }
        let is_clean = now.strays.is_empty();
        last = Some(now);
        if is_clean {
            break;
        }
        tokio::time::sleep(STRAY_DATA_SCAN_INTERVAL).await;
    }
    spinner.finish_and_clear();
    Ok(last.unwrap_or_default())
}

/// Counts the findings by the name of the consistency rule that they violate.
fn count_findings_by_rule(o: &NamespaceCheckResult) -> BTreeMap<String, u64> {
    let mut rules = BTreeMap::new();
    for f in &o.findings {
        *rules.entry(violated_rule_name(f)).or_default() += 1;
    }
    rules
}

fn violated_rule_name(f: &FsckFinding) -> String {
    let name = serde_json::to_value(f.invariant).ok().and_then(|v| v.as_str().map(str::to_owned));
    name.unwrap_or_default()
}

fn finding_json(f: &FsckFinding) -> serde_json::Value {
    json!({ "rule": f.invariant, "what": f.description, "can_be_repaired": f.repair.is_some() })
}

fn print_check_result(o: &NamespaceCheckResult) -> Result<(), CliError> {
    let c = &o.checked_counts;
    output::print_line(&format!(
        "{} records: {} inodes, {} names, {} of files, {} not in S3 yet",
        c.records,
        c.inodes,
        c.names,
        output::format_bytes(c.bytes),
        c.dirty
    ))?;
    for f in o.findings.iter().take(LISTED_FINDINGS_MAX) {
        let can = if f.repair.is_some() { "" } else { " (can't be repaired)" };
        output::print_line(&format!("  {}: {}{can}", violated_rule_name(f), f.description))?;
    }
    let more =
        o.findings.len().saturating_sub(LISTED_FINDINGS_MAX) as u64 + o.omitted_finding_count;
    if more > 0 {
        output::print_line(&format!("  and {more} more"))?;
    }
    Ok(())
}

fn print_stray_data_on_nodes(s: &StrayDirtyDataReport) -> Result<(), CliError> {
    output::print_line(&format!("{} dirty files on the data nodes compared", s.compared))?;
    for why in &s.silent {
        output::print_line(&format!("  NOT COMPARED: {why}"))?;
    }
    for stray in s.strays.iter().take(LISTED_FINDINGS_MAX) {
        let StrayDirtyData { core, pg, inode, known } = stray;
        let what =
            if *known { "which the namespace calls stored in S3" } else { "which was removed" };
        let (node, core) = (core.node, core.core);
        output::print_line(&format!(
            "  core {node}.{core}, group {pg}: data of inode {inode}, {what}"
        ))?;
    }
    Ok(())
}
