//! `ebb meta dump` saves a cluster's namespace to a file. `ebb meta load` loads such a file into a
//! new cluster.

use super::meta::fetch_sharding_stats;
use clap::Args;
use ebb_cli::admin::send_admin_call_to_shard;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::crc32c_append;
use ebb_metaplane_protocol::buckets::BucketCall;
use ebb_metaplane_protocol::dump::{
    DUMP_RECORD_BYTES_MAX, DUMP_RECORDS_PER_PAGE_MAX, DUMP_VERSION, DumpHeader, DumpLoadStep,
    DumpPage, DumpRecord, DumpTrailer,
};
use ebb_metaplane_protocol::{AdminCall, FsError, Request};
use ebb_rpc::MetaClient;
use serde_json::json;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of attempts to get matching snapshots of all metadata shards for a dump. An
/// attempt fails if a rename between shards happens while the snapshots are taken.
const SHARD_SNAPSHOT_ATTEMPTS_MAX: usize = 20;
/// Timeout of one dump or load call to a metadata leader.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The command-line arguments of `ebb meta dump`.
#[derive(Args, Debug)]
pub(crate) struct MetaDumpArgs {
    /// File to write the dump to, or `-` for standard output
    pub file: PathBuf,
    /// Replace an existing file
    #[arg(long)]
    pub force: bool,
}

/// The command-line arguments of `ebb meta load`.
#[derive(Args, Debug)]
pub(crate) struct MetaLoadArgs {
    /// A file from `ebb meta dump`
    pub file: PathBuf,
    /// Load even if some files had data that was not in S3 at the time of the dump; those files
    /// revert to their last version in S3, or are lost if they have none
    #[arg(long)]
    pub give_up_unstored: bool,
}

fn file_error(what: &str, path: &Path, e: impl std::fmt::Display) -> CliError {
    CliError::new(format!("cannot {what} {}: {e}", path.display()))
}

/// Writes lines of JSON, and computes their checksum.
struct JsonLineWriter<W> {
    out: W,
    running_crc32c: u32,
}

impl<W: Write> JsonLineWriter<W> {
    fn write_json_line(&mut self, value: &impl serde::Serialize) -> std::io::Result<()> {
        let mut text = serde_json::to_vec(value)?;
        text.push(b'\n');
        self.running_crc32c = crc32c_append(self.running_crc32c, &text);
        self.out.write_all(&text)
    }
}

/// The output of a dump. A file is written under a temporary name, and renamed when the dump is
/// complete.
enum DumpDestination {
    Stdout,
    File { temporary: PathBuf, path: PathBuf },
}

impl DumpDestination {
    fn open(to: &MetaDumpArgs) -> Result<(Self, Box<dyn Write>), CliError> {
        let path = to.file.clone();
        if path.as_os_str() == "-" {
            return Ok((Self::Stdout, Box::new(std::io::stdout().lock())));
        }
        if !to.force && path.exists() {
            return Err(CliError::new(format!("{} exists: --force replaces it", path.display())));
        }
        let mut name = path.file_name().map(ToOwned::to_owned).unwrap_or_default();
        name.push(".part");
        let temporary = path.with_file_name(name);
        let file = File::create(&temporary).map_err(|e| file_error("write", &temporary, e))?;
        Ok((Self::File { temporary, path }, Box::new(file)))
    }

    fn sync_and_rename(self) -> Result<(), CliError> {
        let Self::File { temporary, path } = self else { return Ok(()) };
        let dir = match path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };
        let publish = || {
            File::open(&temporary)?.sync_all()?;
            std::fs::rename(&temporary, &path)?;
            File::open(dir)?.sync_all()
        };
        publish().map_err(|e| file_error("write", &path, e))
    }

    fn remove_partial_file(&self) {
        if let Self::File { temporary, .. } = self {
            let _ = std::fs::remove_file(temporary);
        }
    }
}

/// Runs the command `ebb meta dump`.
pub(crate) async fn meta_dump_command(
    cli: &GlobalOptions,
    to: &MetaDumpArgs,
) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let (target, out) = DumpDestination::open(to)?;
    let trailer = match write_dump(cli, &meta, out, &to.file).await {
        Ok(trailer) => trailer,
        Err(e) => {
            target.remove_partial_file();
            return Err(e);
        }
    };
    let to_stdout = matches!(target, DumpDestination::Stdout);
    target.sync_and_rename()?;
    // The dump is complete, even if this call fails.
    let mut added = super::buckets::call(&meta, BucketCall::List).await.unwrap_or_default();
    added.retain(|bucket| bucket.id.is_some());
    let left_out: u64 = added.iter().map(|bucket| bucket.dirty_inodes).sum();
    match (to_stdout, cli.json) {
        (true, _) => Ok(()),
        (_, true) => {
            let mut counts = json!({ "records": trailer.end, "unstored": trailer.unstored });
            if !added.is_empty() {
                counts["unflushed_in_added_buckets"] = json!(left_out);
            }
            output::print_json(&counts)
        }
        (_, false) => {
            output::print_line(&format!("{} names to {}", trailer.end, to.file.display()))?;
            if trailer.unstored > 0 {
                output::print_line(&format!(
                    "{} files have data that is not in S3, and so not in the dump: run \
                     `ebb flush / --wait` first, and dump again",
                    trailer.unstored
                ))?;
            }
            if !added.is_empty() {
                output::print_line(&format!(
                    "the dump and its counts leave out the added buckets, which have {}",
                    output::format_count(left_out, "unflushed change")
                ))?;
            }
            Ok(())
        }
    }
}

async fn write_dump(
    cli: &GlobalOptions,
    meta: &MetaClient,
    out: Box<dyn Write>,
    path: &Path,
) -> Result<DumpTrailer, CliError> {
    let bar = output::item_progress_bar("dumping", cli.json);
    let failed = |e| file_error("write", path, e);
    let mut lines =
        JsonLineWriter { out: BufWriter::with_capacity(1 << 20, out), running_crc32c: 0 };
    let mut trailer = DumpTrailer { end: 0, unstored: 0, crc32c: 0 };
    let first = start_dump_on_all_shards(meta).await?;
    // Each metadata shard counts its own copy of the root directory, but the dump has only one.
    let inodes = first.iter().map(|page| page.inode_count).sum::<u64>() + 1 - first.len() as u64;
    bar.set_length(inodes);
    for (shard, mut page) in (0..).zip(first) {
        if shard == 0 {
            let (cluster, taken_ns) = (page.cluster_id.clone(), page.started_at.0);
            let head = DumpHeader { ebb_dump: DUMP_VERSION, cluster, taken_ns, records: inodes };
            lines.write_json_line(&head).map_err(failed)?;
        }
        loop {
            for record in page.records.iter().filter(|r| shard == 0 || !r.path.is_empty()) {
                lines.write_json_line(record).map_err(failed)?;
                trailer.end += 1;
                trailer.unstored += u64::from(record.unstored);
            }
            bar.set_position(trailer.end);
            let Some(next) = page.next_cursor else { break };
            page = fetch_dump_page(meta, shard, Some((page.dump_id, next))).await?;
        }
    }
    trailer.crc32c = lines.running_crc32c;
    lines.write_json_line(&trailer).map_err(failed)?;
    lines.out.flush().map_err(failed)?;
    bar.finish_and_clear();
    Ok(trailer)
}

async fn fetch_dump_page(
    meta: &MetaClient,
    shard: u8,
    from: Option<(u64, Vec<u8>)>,
) -> Result<DumpPage, CliError> {
    let call = AdminCall::Dump(from);
    Ok(send_admin_call_to_shard(meta, shard, call, LEADER_CALL_TIMEOUT).await?.into_dump()?)
}

/// Starts a dump on each metadata shard, and returns each shard's first page of records. The
/// shards' snapshots must agree, so it starts again if a file was renamed between shards meanwhile.
/// Fails after `SHARD_SNAPSHOT_ATTEMPTS_MAX` attempts.
async fn start_dump_on_all_shards(meta: &MetaClient) -> Result<Vec<DumpPage>, CliError> {
    for _ in 0..SHARD_SNAPSHOT_ATTEMPTS_MAX {
        let before = fetch_sharding_stats(meta).await?;
        let pages = (0..before.0).map(|shard| fetch_dump_page(meta, shard, None));
        let pages = futures::future::try_join_all(pages).await?;
        if fetch_sharding_stats(meta).await? == before {
            return Ok(pages);
        }
    }
    Err(CliError::new("the dump needs a moment without renames between metadata shards: try again"))
}

/// Reads the records of a dump file one by one, and verifies the file's checksum.
struct DumpReader {
    file: BufReader<File>,
    path: PathBuf,
    current_line: Vec<u8>,
    line_number: u64,
    running_crc32c: u32,
}

impl DumpReader {
    fn open(path: &Path) -> Result<(Self, DumpHeader), CliError> {
        let file = File::open(path).map_err(|e| file_error("read", path, e))?;
        let from = BufReader::with_capacity(1 << 20, file);
        let mut dump = Self {
            file: from,
            path: path.to_owned(),
            current_line: Vec::new(),
            line_number: 0,
            running_crc32c: 0,
        };
        dump.read_line()?;
        let head: DumpHeader = serde_json::from_slice(&dump.current_line)
            .map_err(|_| dump.error_in_line("this is not a file from `ebb meta dump`"))?;
        if head.ebb_dump != DUMP_VERSION {
            return Err(dump.error_in_line(&format!(
                "the dump has version {}, but this ebb reads version {DUMP_VERSION}",
                head.ebb_dump
            )));
        }
        dump.add_line_to_checksum();
        Ok((dump, head))
    }

    fn error_in_line(&self, why: &str) -> CliError {
        CliError::new(format!("{}, line {}: {why}", self.path.display(), self.line_number))
    }

    fn add_line_to_checksum(&mut self) {
        self.running_crc32c = crc32c_append(self.running_crc32c, &self.current_line);
    }

    /// Reads a line, without adding it to the checksum.
    fn read_line(&mut self) -> Result<(), CliError> {
        self.current_line.clear();
        self.line_number += 1;
        let limit = DUMP_RECORD_BYTES_MAX as u64;
        let mut limited = self.file.by_ref().take(limit);
        let read = limited.read_until(b'\n', &mut self.current_line);
        read.map_err(|e| file_error("read", &self.path, e))?;
        match self.current_line.last() {
            Some(b'\n') => Ok(()),
            None => Err(self.error_in_line("the file ends here: the dump is incomplete")),
            Some(_) => Err(self.error_in_line("the line is cut off or too long")),
        }
    }

    /// The next record, or `None` at the end of a complete dump with the right checksum.
    fn read_record(&mut self) -> Result<Option<DumpRecord>, CliError> {
        self.read_line()?;
        if let Ok(trailer) = serde_json::from_slice::<DumpTrailer>(&self.current_line) {
            if trailer.crc32c != self.running_crc32c || trailer.end != self.line_number - 2 {
                return Err(self.error_in_line("the lines before do not match their checksum"));
            }
            return Ok(None);
        }
        let record = serde_json::from_slice(&self.current_line)
            .map_err(|e| self.error_in_line(&e.to_string()))?;
        self.add_line_to_checksum();
        Ok(Some(record))
    }
}

/// Statistics about a dump file: the number of its records, and the number of files whose unflushed
/// data is missing in the dump. `ebb meta load` reverts such a file to its last S3 object, or loses
/// the file if it has no object.
#[derive(Default)]
struct DumpRecordCounts {
    record_count: u64,
    reverted_to_s3_file_count: u64,
    lost_file_count: u64,
}

/// Reads a dump to its end before anything is loaded, so that a damaged dump changes nothing.
fn verify_dump_file(path: &Path) -> Result<DumpRecordCounts, CliError> {
    let (mut dump, _) = DumpReader::open(path)?;
    let mut counts = DumpRecordCounts::default();
    while let Some(r) = dump.read_record()? {
        counts.record_count += 1;
        match (r.unstored, r.object.is_some()) {
            (true, true) => counts.reverted_to_s3_file_count += 1,
            (true, false) => counts.lost_file_count += 1,
            _ => {}
        }
    }
    Ok(counts)
}

/// Runs the command `ebb meta load`.
pub(crate) async fn meta_load_command(
    cli: &GlobalOptions,
    from: &MetaLoadArgs,
) -> Result<(), CliError> {
    let spinner = output::spinner(&format!("reading {}", from.file.display()), cli.json);
    let path = from.file.clone();
    let verified = tokio::task::spawn_blocking(move || verify_dump_file(&path)).await;
    spinner.finish_and_clear();
    let counts = verified.map_err(CliError::new)??;
    let (records, reverted, lost) =
        (counts.record_count, counts.reverted_to_s3_file_count, counts.lost_file_count);
    if reverted + lost > 0 && !from.give_up_unstored {
        return Err(CliError::new(format!(
            "the newest data of {} files was only on data nodes: {reverted} of them go back to \
             their last object in the bucket, and {lost} have none and are lost. \
             --give-up-unstored loads the dump in spite of this",
            reverted + lost
        )));
    }
    let meta = find::admin_meta_client(cli)?;
    // Every record is sent to all metadata shards; each shard keeps only the records that it owns.
    let count = fetch_sharding_stats(&meta).await?.0;
    let step = async |step: DumpLoadStep, records: Vec<DumpRecord>| {
        let load = AdminCall::Load(step, records);
        let all = (0..count)
            .map(|shard| send_admin_call_to_shard(&meta, shard, load.clone(), LEADER_CALL_TIMEOUT));
        futures::future::try_join_all(all).await
    };
    // The first shard goes first, because only it knows each session.
    let begin = Request::Admin(AdminCall::Load(DumpLoadStep::Begin, Vec::new()));
    for shard in 0..count {
        let leader = meta.client_for_shard(shard);
        let reply = leader.call_until_decided(&begin, LEADER_CALL_TIMEOUT).await?.into_admin()?;
        if let Err(FsError::Invalid(refusal)) = reply {
            // No shard gets records before all have begun. Those that have must serve again.
            step(DumpLoadStep::End, Vec::new()).await?;
            return Err(CliError::new(refusal));
        }
        reply?;
    }
    let bar = output::item_progress_bar("loading", cli.json);
    bar.set_length(records);
    let (mut dump, _) = DumpReader::open(&from.file)?;
    let mut page = Vec::new();
    loop {
        let record = dump.read_record()?;
        let is_last = record.is_none();
        page.extend(record);
        if page.len() == DUMP_RECORDS_PER_PAGE_MAX || (is_last && !page.is_empty()) {
            bar.inc(page.len() as u64);
            step(DumpLoadStep::Records, std::mem::take(&mut page)).await?;
        }
        if is_last {
            break;
        }
    }
    step(DumpLoadStep::End, Vec::new()).await?;
    bar.finish_and_clear();
    if cli.json {
        return output::print_json(
            &json!({ "records": records, "reverted": reverted, "lost": lost }),
        );
    }
    output::print_line(&format!("{records} names from {}", from.file.display()))?;
    if reverted + lost > 0 {
        output::print_line(&format!(
            "{reverted} files went back to their last object in S3, {lost} are lost"
        ))?;
    }
    Ok(())
}
