//! `ebb restore`: brings back files as they were at an earlier time (docs/use/UNDO.md).
//!
//! The command reads a view of the bucket (R237) in its own process, and writes through the client
//! library. It removes nothing.
//!
//! 1. [`bucket_and_key_of_path`] finds the bucket, and the key of the path.
//! 2. `walk.rs` lists the view a first time, and only looks for files that are in the way.
//! 3. `walk.rs` lists the view again, and makes the directories. `files.rs` compares each file with
//!    its old version, and replaces it. `attrs.rs` checks and sets the former attributes.

mod attrs;
mod files;
mod walk;

use crate::cluster::buckets::config_for_this_process;
use crate::cluster::launch::bucket_config;
use crate::cluster::local::cluster_dir_if_local;
use crate::files::session::{strip_ebb_prefix, with_session};
use clap::Args;
use ebb_bucket::{Bucket, BucketConfig, ErrorKind, ListedObject, format_unix_ms};
use ebb_cli::admin::fetch_status;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::BucketId;
use ebb_metaplane_protocol::ClusterStatus;
use ebb_metaplane_protocol::buckets::BucketState;
use ebb_rpc::Credential;
use files::Restorer;
use walk::{Pass, Report, Source, walk_view};

/// Maximum number of paths that a refusal or a warning names.
const NAMED_PATHS_MAX: usize = 10;
/// What a user must know of a store that keeps no versions of directory markers.
const EMPTY_DIRECTORIES_NOTE: &str =
    "empty directories don't return, because MinIO keeps no versions of directories";

/// The command-line arguments of `ebb restore`.
#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    /// The file or directory to bring back, in the cluster or in a mount
    pub path: String,
    /// The time, such as 2026-12-28T09:00Z, 2026-12-28 or "2h ago"
    #[arg(long, value_name = "TIME", value_parser = ebb_cli::clock::parse_time_ms)]
    pub at: i64,
    /// Restore under this path, and leave the original as it is
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// List the files that would be restored, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// A number of remarks about paths, and the first of them.
#[derive(Default)]
struct PathNotes {
    count: u64,
    first: Vec<String>,
}

impl PathNotes {
    fn add(&mut self, path: &str, why: &str) {
        self.count += 1;
        if self.first.len() < NAMED_PATHS_MAX {
            self.first.push(output::replace_control_chars(&format!("/{path}: {why}")));
        }
    }
}

/// Returns the bucket that has `path`, and the path's key below the bucket's prefix. Neither `path`
/// nor the key has a slash at its start or its end.
fn bucket_and_key_of_path(
    cli: &GlobalOptions,
    status: &ClusterStatus,
    path: &str,
) -> Result<(BucketId, BucketConfig, String), CliError> {
    let (top, rest) = path.split_once('/').unwrap_or((path, ""));
    if let Some(added) = status.added_buckets.iter().find(|added| added.directory == top) {
        // The entry of such a bucket may be forged, so its endpoint must get no request (R244).
        if matches!(added.state, BucketState::Closed | BucketState::Adding | BucketState::Removing)
        {
            let why = added.error.as_deref().unwrap_or("`ebb bucket list` shows why");
            return Err(CliError::new(format!("the bucket of /{top} can't be used now: {why}")));
        }
        let config = config_for_this_process(added, cluster_dir_if_local(cli).as_ref())?;
        return Ok((added.id.unwrap_or(BucketId::FIRST), config, rest.to_owned()));
    }
    let config = match cluster_dir_if_local(cli) {
        Some(dir) => bucket_config(&dir.load_config()?).map_err(CliError::usage)?,
        // The endpoint and the credentials come from the caller's environment.
        None => {
            let url = &status.bucket;
            let unknown = || CliError::new(format!("the cluster's bucket {url:?} has no URL"));
            let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
            BucketConfig { uid, gid, ..BucketConfig::from_url(url).ok_or_else(unknown)? }
        }
    };
    Ok((BucketId::FIRST, config, path.to_owned()))
}

/// Returns the names of a path argument, with one slash between them.
fn normalize_path(path: &str) -> Result<String, CliError> {
    let names = ebb_client::path::components(strip_ebb_prefix(path))?;
    Ok(String::from_utf8_lossy(&names.join(&b'/')).into_owned())
}

/// Connects to the bucket as it was at `at_unix_ms`, and checks that it has such a past.
async fn open_view(config: BucketConfig, at_unix_ms: i64) -> Result<Bucket, CliError> {
    if find::would_use_gateway_key_for(&config) {
        return Err(CliError::usage(
            "the AWS_ variables are those of `ebb env`, but a restore needs those of the bucket: \
             use another shell",
        ));
    }
    let config = BucketConfig { read_only: true, at_unix_ms: Some(at_unix_ms), ..config };
    let view = Bucket::connect(config).await;
    let checked = view.check_access().await;
    checked.map_err(|e| match e.kind {
        ErrorKind::Invalid => CliError::s3(e.message),
        _ => CliError::s3(format!(
            "{e}. A restore reads the bucket itself, so this shell needs its credentials, and \
             AWS_ENDPOINT_URL if the bucket isn't on AWS"
        )),
    })?;
    Ok(view)
}

/// Finds out whether `key` was a file. As in a mount, an object hides the keys below its name.
async fn find_source(view: &Bucket, key: String) -> Result<Source, CliError> {
    if key.is_empty() {
        return Ok(Source::Prefix(key));
    }
    let found = view.head(&key).await;
    match found {
        Ok(info) => Ok(Source::File(ListedObject {
            key,
            size: info.size,
            etag: info.etag,
            last_modified: info.last_modified,
        })),
        Err(e) if e.is_not_found() => Ok(Source::Prefix(format!("{key}/"))),
        Err(e) => Err(CliError::s3(e)),
    }
}

/// Runs the command `ebb restore`.
pub(crate) async fn restore_command(
    cli: &GlobalOptions,
    args: &RestoreArgs,
) -> Result<(), CliError> {
    let path = normalize_path(&args.path)?;
    let target = normalize_path(args.to.as_deref().unwrap_or(&args.path))?;
    let (report, skipped_attributes, lacks_empty_directories) = with_session(cli, async |fs| {
        let meta = find::admin_meta_client(cli)?;
        let status = fetch_status(&meta).await?;
        let (source_bucket, config, key) = bucket_and_key_of_path(cli, &status, &path)?;
        let view = open_view(config, args.at).await?;
        let source = find_source(&view, key).await?;
        if target.is_empty() && matches!(source, Source::File(_)) {
            return Err(CliError::usage(format!("/{path} was a file: give --to its new name")));
        }
        let (_, config, target_key) = bucket_and_key_of_path(cli, &status, &target)?;
        if config.read_only {
            let why = format!("the bucket of /{target} is read-only: give --to another place");
            return Err(CliError::usage(why));
        }
        let present = Bucket::connect(BucketConfig { read_only: true, ..config }).await;
        let mut restorer = Restorer::new(fs.clone(), view, present, args.dry_run);
        restorer.source_bucket = source_bucket;
        if let (_, Credential::Key(key)) = find::meta_addresses_and_credential(cli)? {
            restorer.cluster_key = Some(key);
        }
        restorer.examine_target_bucket().await;
        restorer.present.check_new_key(&target_key).map_err(|e| CliError::usage(e.message))?;
        if target.is_empty() {
            restorer.added_directories =
                status.added_buckets.into_iter().map(|added| added.directory).collect();
        }

        let spinner = output::spinner("looking for files that are in the way", cli.json);
        let checked = walk_view(&restorer, &source, &target, &target_key, Pass::Check).await;
        spinner.finish_and_clear();
        let checked = checked?;
        let lacks_empty_directories =
            restorer.view.lacks_past_of_directories() && matches!(source, Source::Prefix(_));
        refuse_unless_restorable(&checked, &path, args.at, lacks_empty_directories)?;

        restorer.linked_inodes = checked.linked_inodes;
        restorer.bar = output::byte_progress_bar(checked.listed_bytes, cli.json || args.dry_run);
        let pass = Pass::Restore { prints_paths: args.dry_run && !cli.json };
        let report = walk_view(&restorer, &source, &target, &target_key, pass).await;
        restorer.bar.finish_and_clear();
        Ok((report?, restorer.skipped_attributes.take(), lacks_empty_directories))
    })
    .await?;
    print_report(cli, args, &report, &skipped_attributes, lacks_empty_directories)
}

fn refuse_unless_restorable(
    checked: &Report,
    path: &str,
    at: i64,
    lacks_empty_directories: bool,
) -> Result<(), CliError> {
    if checked.listed_objects == 0 {
        let note = lacks_empty_directories.then(|| format!(". Note that {EMPTY_DIRECTORIES_NOTE}"));
        return Err(CliError::new(format!(
            "the bucket had no /{path} at {}: check the path, or give another time{}",
            format_unix_ms(at),
            note.unwrap_or_default()
        )));
    }
    if checked.obstacles.count == 0 {
        return Ok(());
    }
    Err(CliError::data_at_risk(format!(
        "nothing was restored, because of {} in the way. With --to you can restore to another \
         place.",
        output::format_count(checked.obstacles.count, "path")
    ))
    .with_list(checked.obstacles.first.iter().cloned()))
}

fn print_report(
    cli: &GlobalOptions,
    args: &RestoreArgs,
    report: &Report,
    skipped_attributes: &PathNotes,
    lacks_empty_directories: bool,
) -> Result<(), CliError> {
    let at = format_unix_ms(args.at);
    if cli.json {
        return output::print_json(&serde_json::json!({
            "at": at, "dry_run": args.dry_run, "files": report.files, "bytes": report.bytes,
            "directories": report.directories, "unchanged": report.unchanged_files,
            "directories_with_defaults": report.directories_with_defaults,
            "directories_without_past": report.directories_without_past,
            "lacks_empty_directories": lacks_empty_directories,
            "skipped_keys": report.skipped_keys, "skipped_attributes": skipped_attributes.count,
        }));
    }
    output::print_line(&format!(
        "{} {}, {}, {} as of {at}; {} unchanged",
        if args.dry_run { "would restore" } else { "restored" },
        output::format_count(report.files, "file"),
        output::format_count(report.directories, "directory"),
        output::format_bytes(report.bytes),
        output::format_count(report.unchanged_files, "file"),
    ))?;
    if report.directories_with_defaults > 0 {
        output::print_line(&format!(
            "{} with the default mode and owner: the bucket has no others for that time",
            output::format_count(report.directories_with_defaults, "directory")
        ))?;
    }
    if report.directories_without_past > 0 {
        output::print_line(&format!(
            "{} with mode 0700, because the former mode is unknown. Each belongs to the owner of \
             its files, or to the default owner if they have several",
            output::format_count(report.directories_without_past, "directory")
        ))?;
    }
    if lacks_empty_directories && args.dry_run {
        // Scripts read the paths of a dry run from standard output.
        output::print_note(EMPTY_DIRECTORIES_NOTE);
    } else if lacks_empty_directories {
        output::print_line(EMPTY_DIRECTORIES_NOTE)?;
    }
    if skipped_attributes.count > 0 {
        let attributes = output::format_count(skipped_attributes.count, "attribute");
        output::print_line(&format!("left out {attributes}:"))?;
        for note in &skipped_attributes.first {
            output::print_line(&format!("  {note}"))?;
        }
    }
    if report.skipped_keys > 0 {
        let keys = output::format_count(report.skipped_keys, "key");
        output::print_line(&format!("skipped {keys} that no path can show"))?;
    }
    Ok(())
}
