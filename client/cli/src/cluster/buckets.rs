//! `ebb bucket`: adds further buckets as top-level directories, lists and removes them
//! (docs/run/BUCKETS.md).

use super::bucket_options::BucketOptions;
use clap::{Args, Subcommand};
use ebb_bucket::{BUCKET_URL_FORMS, BucketConfig};
use ebb_cli::admin::send_admin_call_with_timeout;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::ClusterDir;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::buckets::{BucketCall, BucketState, BucketStatus};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::collections::HashSet;
use std::io::IsTerminal;
use std::time::Duration;

/// The timeout of one call. An addition tests the bucket with some dozens of requests.
const BUCKET_CALL_TIMEOUT: Duration = Duration::from_secs(150);
/// The pause between two calls of a removal.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// `--give-up` lets the changes be flushed as long as they make progress within this time.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);

/// The subcommands of `ebb bucket`.
#[derive(Subcommand, Debug)]
pub(crate) enum BucketCommand {
    /// Show a bucket as a top-level directory
    #[command(after_help = super::bucket_options::HIDDEN_OPTIONS_HINT)]
    Add(Box<AddArgs>),
    /// List the buckets, with their states and unflushed changes
    List,
    /// Flush a bucket and give it back; its objects stay
    Remove(RemoveArgs),
}

/// The command-line arguments of `ebb bucket add`.
#[derive(Args, Debug)]
pub(crate) struct AddArgs {
    /// A top-level directory that is empty or missing, such as /models
    #[arg(value_parser = parse_directory)]
    directory: String,
    /// s3://BUCKET[/PREFIX], gs://BUCKET[/PREFIX] or az://ACCOUNT/CONTAINER[/PREFIX]
    url: String,
    /// The bucket's server; default: that of the servers' environment, else the cloud's own. The
    /// --s3-endpoint of `ebb up` is not inherited
    #[arg(long, alias = "s3-endpoint", value_name = "URL")]
    endpoint: Option<String>,
    /// A file in the servers' directory of credentials; default: the servers' own identity
    #[arg(long, value_name = "NAME")]
    credentials: Option<String>,
    /// Take the bucket from a cluster that is gone for good
    #[arg(long)]
    steal_bucket: bool,
    #[command(flatten)]
    options: BucketOptions,
}

/// The command-line arguments of `ebb bucket remove`.
#[derive(Args, Debug)]
pub(crate) struct RemoveArgs {
    /// The bucket's directory, such as /models
    #[arg(value_parser = parse_directory)]
    directory: String,
    /// Fail, and keep the bucket, after this many seconds without progress
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = ebb_values::parse_seconds)]
    timeout: u64,
    /// Drop the changes that can't be flushed; lists them, and asks first
    #[arg(long)]
    give_up: bool,
    /// With --give-up: don't ask
    #[arg(long, requires = "give_up")]
    yes: bool,
}

fn parse_directory(text: &str) -> Result<String, String> {
    let name = text.strip_prefix("ebb:").unwrap_or(text).trim_matches('/');
    match name.is_empty() || name.contains('/') {
        true => Err("give a directory right below the root, such as /models: not the bucket's \
                     URL, and not a path through a mount"
            .into()),
        false => Ok(name.to_owned()),
    }
}

/// Runs the command `ebb bucket`.
pub(crate) async fn bucket_command(
    cli: &GlobalOptions,
    subcommand: &BucketCommand,
) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    match subcommand {
        BucketCommand::Add(args) => add_bucket(cli, &meta, args).await,
        BucketCommand::List => print_buckets(cli, &call(&meta, BucketCall::List).await?),
        BucketCommand::Remove(args) => remove_bucket(cli, &meta, args).await,
    }
}

pub(super) async fn call(
    meta: &MetaClient,
    call: BucketCall,
) -> Result<Vec<BucketStatus>, CliError> {
    let call = AdminCall::Bucket(call);
    Ok(send_admin_call_with_timeout(meta, call, BUCKET_CALL_TIMEOUT).await?.into_buckets()?)
}

/// Returns the configuration with which a command itself reaches an added bucket. The servers'
/// files of credentials are only at hand for a `local` cluster. Otherwise the environment counts.
pub(crate) fn config_for_this_process(
    added: &BucketStatus,
    local: Option<&ClusterDir>,
) -> Result<BucketConfig, CliError> {
    let config: BucketConfig = serde_json::from_str(&added.config_json).map_err(CliError::new)?;
    Ok(match local {
        Some(dir) => BucketConfig { credentials_dir: Some(dir.credentials_dir()), ..config },
        None => BucketConfig { credentials_name: None, ..config },
    })
}

async fn add_bucket(
    cli: &GlobalOptions,
    meta: &MetaClient,
    args: &AddArgs,
) -> Result<(), CliError> {
    let unknown = || CliError::usage(format!("{:?} is not {BUCKET_URL_FORMS}", args.url));
    let config = BucketConfig::from_url(&args.url).ok_or_else(unknown)?;
    let config = args.options.apply_to_added_bucket(BucketConfig {
        prefix: config.key_prefix(),
        endpoint: args.endpoint.clone(),
        credentials_name: args.credentials.clone(),
        ..config
    });
    config.validate().map_err(CliError::usage)?;
    let config_json = serde_json::to_string(&config).map_err(CliError::new)?;
    let (directory, steals) = (args.directory.clone(), args.steal_bucket);
    let spinner = output::spinner("testing the bucket", cli.json);
    let added = call(meta, BucketCall::Add { directory, config_json, steals }).await;
    spinner.finish_and_clear();
    let added = added?;
    print_buckets(cli, &added)?;
    match added.iter().find(|bucket| bucket.state != BucketState::Ready) {
        None => Ok(()),
        Some(BucketStatus { directory, state, error, .. }) => Err(CliError::new(format!(
            "the cluster has the bucket of /{directory}, but it isn't ready ({}): {}",
            state.name(),
            error.as_deref().unwrap_or("`ebb bucket list` shows when it is")
        ))),
    }
}

/// The paths that a removal has waited for, each with the number of dirty inodes at that time.
#[derive(Default)]
struct RemovalHistory(HashSet<(String, u64)>);

impl RemovalHistory {
    /// A state that returns is no progress: a file that stays open is flushed again and again.
    fn record_and_find_progress(&mut self, status: &BucketStatus) -> bool {
        let known = self.0.len();
        let paths = status.waits_for.iter().map(|(path, _)| path.clone());
        self.0.extend(paths.map(|path| (path, status.dirty_inodes)));
        self.0.len() > known || status.waits_for.is_empty() || status.is_uploading
    }
}

async fn remove_bucket(
    cli: &GlobalOptions,
    meta: &MetaClient,
    args: &RemoveArgs,
) -> Result<(), CliError> {
    let directory = &args.directory;
    let was_added = call(meta, BucketCall::List).await?.iter().any(|b| b.directory == *directory);
    let spinner = output::spinner("flushing to the bucket", cli.json);
    let timeout = if args.give_up { GIVE_UP_AFTER } else { Duration::from_secs(args.timeout) };
    let (mut history, mut progressed_at) = (RemovalHistory::default(), Instant::now());
    let (mut has_consent, mut gives_up_changes) = (false, false);
    // The call is also sent for a directory that isn't listed, in case only the user table has it.
    while let Some(status) =
        call(meta, BucketCall::Remove { directory: directory.clone(), gives_up_changes })
            .await?
            .pop()
    {
        if let Some((path, why)) = status.waits_for.first() {
            spinner.set_message(format!("waiting for {path}: {why}"));
        }
        // While the user thinks, the leader undoes the removal, and takes new changes. So consent
        // counts only if one more call finds nothing new.
        if history.record_and_find_progress(&status) {
            (has_consent, progressed_at) = (false, Instant::now());
        } else if has_consent {
            gives_up_changes = true;
        } else if progressed_at.elapsed() >= timeout && !gives_up_changes {
            spinner.finish_and_clear();
            confirm_giving_up(args, &status)?;
            has_consent = true;
        }
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
    spinner.finish_and_clear();
    if !was_added {
        return Err(CliError::new(format!(
            "/{directory} has no bucket: `ebb bucket list` shows them"
        )));
    }
    match cli.json {
        true => output::print_json(&serde_json::json!({ "removed": format!("/{directory}") })),
        false => output::print_line(&format!(
            "/{directory} has no bucket any more; its objects stay. New files there go to the first bucket"
        )),
    }
}

/// Fails unless the user consents to lose the changes that a removal waits for.
fn confirm_giving_up(args: &RemoveArgs, status: &BucketStatus) -> Result<(), CliError> {
    let (waits, directory) = (&status.waits_for, &args.directory);
    let changes = describe_unflushed_changes(status);
    // During a removal, a bucket has an error only if its directory can't be used.
    if !args.give_up && status.error.is_some() {
        return Err(CliError::data_at_risk(format!(
            "the removal can't be undone any more, and /{directory} gives EIO until it has ended. \
             Fix the cause and run it again. Or end it with --give-up: that drops {changes}, and \
             the next cluster may need --steal-bucket. The removal has waited for:"
        ))
        .with_paths(waits));
    }
    if !args.give_up {
        return Err(CliError::data_at_risk(format!(
            "the bucket of /{directory} stays, with {changes}. Fix the cause and try again, or \
             drop the changes with --give-up. The removal has waited for:"
        ))
        .with_paths(waits));
    }
    output::print_note(&format!("Giving up drops {changes}. The removal has waited for:"));
    waits.iter().for_each(|(path, why)| output::print_note(&format!("  {path}: {why}")));
    let mut answer = String::new();
    if !args.yes && std::io::stdin().is_terminal() {
        output::print_note(&format!("Type /{directory} to go on:"));
        let _ = std::io::stdin().read_line(&mut answer);
    }
    match args.yes || answer.trim() == format!("/{directory}") {
        true => Ok(()),
        false => {
            Err(CliError::data_at_risk("nothing was dropped: --yes gives consent in a script"))
        }
    }
}

fn describe_unflushed_changes(bucket: &BucketStatus) -> String {
    let changes = output::format_count(bucket.dirty_inodes, "unflushed change");
    format!("{changes} of {}", output::format_bytes(bucket.dirty_bytes))
}

fn print_buckets(cli: &GlobalOptions, all: &[BucketStatus]) -> Result<(), CliError> {
    if cli.json {
        return output::print_json(&all);
    }
    let width = |text: fn(&BucketStatus) -> &String| {
        all.iter().map(|bucket| text(bucket).chars().count()).max().unwrap_or(0)
    };
    let (directory_width, url_width) = (width(|b| &b.directory), width(|b| &b.url));
    for bucket in all {
        let view = serde_json::from_str(&bucket.config_json).ok();
        let access = match view.and_then(|config: BucketConfig| config.at_unix_ms) {
            Some(at) => format!("as it was at {}", ebb_bucket::format_unix_ms(at)),
            None if bucket.read_only => "read-only".into(),
            None if bucket.dirty_inodes == 0 => "all flushed".into(),
            None => describe_unflushed_changes(bucket),
        };
        let BucketStatus { directory, url, state, .. } = bucket;
        let line = format!(
            "/{directory:<directory_width$}  {url:<url_width$}  {:<8}  {access}",
            state.name()
        );
        output::print_line(&line)?;
        let error = bucket.error.iter().filter(|_| *state != BucketState::Ready);
        error
            .chain(&bucket.warnings)
            .try_for_each(|why| output::print_line(&format!("  {why}")))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_upload_is_progress_and_a_file_that_stays_open_is_none() {
        let mut history = RemovalHistory::default();
        let mut is_progress = |path: &str, dirty_inodes, is_uploading| {
            let waits_for = vec![(path.to_owned(), String::new())];
            let status =
                BucketStatus { dirty_inodes, is_uploading, waits_for, ..BucketStatus::default() };
            history.record_and_find_progress(&status)
        };
        let log = [1, 0, 1, 0].map(|dirty_inodes| is_progress("/a/log", dirty_inodes, false));
        assert_eq!(log, [true, true, false, false]);
        let large = [true, true, false].map(|is_uploading| is_progress("/a/big", 1, is_uploading));
        assert_eq!(large, [true, true, false]);
    }
}
