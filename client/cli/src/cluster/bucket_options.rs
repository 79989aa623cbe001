//! The options of `ebb up` that say how the cluster uses its bucket (docs/run/BUCKETS.md). The
//! cluster stores them, and a later `ebb up` changes only the options that it is given.
//! `ebb bucket add` has the same options.

use super::local::{is_any_voter_running, is_controller_running};
use clap::Args;
use ebb_bucket::BucketConfig;
use ebb_cli::exit::CliError;
use ebb_controller::layout::{BucketAccess, ClusterConfig, ClusterDir};

/// The value of `--sse` or `--profile` that clears the cluster's setting.
const NONE: &str = "none";

/// The last line of `ebb up --help`. It names the options that are hidden, so that the help fits on
/// a screen.
pub(crate) const HIDDEN_OPTIONS_HINT: &str = "BUCKETS.md has --region, --profile, --requester-pays, --sse, \
    --sse-kms-key-id, --storage-class, --uid, --gid, --file-mode, --dir-mode; UNDO.md has --at TIME";

/// How the cluster uses its bucket.
#[derive(Args, Debug)]
pub(crate) struct BucketOptions {
    /// Write nothing to the bucket; any number of such clusters can share it
    #[arg(long, conflicts_with = "steal_bucket")]
    read_only: bool,
    /// Show the bucket, read-only, as it was at this time: 2026-12-28T09:00Z, 2026-12-28, "2h ago"
    #[arg(long, hide = true, value_name = "TIME", conflicts_with = "steal_bucket")]
    #[arg(value_parser = ebb_cli::clock::parse_time_ms)]
    at: Option<i64>,
    #[command(flatten)]
    access: AccessOptions,
    /// Encryption of new objects: AES256 (SSE-S3), aws:kms, aws:kms:dsse, or none (use the bucket's
    /// default)
    #[arg(long, hide = true, value_name = "KIND")]
    sse: Option<String>,
    /// The KMS key for --sse aws:kms
    #[arg(long, hide = true, value_name = "KEY", requires = "sse")]
    sse_kms_key_id: Option<String>,
    /// Storage class of new objects, such as INTELLIGENT_TIERING
    #[arg(long, hide = true, value_name = "CLASS")]
    storage_class: Option<String>,
    /// User ID for files whose S3 objects record no owner; default: yours, or for an added
    /// bucket that of the first one
    #[arg(long, hide = true, value_name = "N")]
    uid: Option<u32>,
    /// Group ID for files whose S3 objects record no group; default: yours, or for an added
    /// bucket that of the first one
    #[arg(long, hide = true, value_name = "N")]
    gid: Option<u32>,
    /// Permissions (octal) for files whose S3 objects record none; default: 644
    #[arg(long, hide = true, value_name = "MODE", value_parser = parse_mode)]
    file_mode: Option<u32>,
    /// Permissions (octal) for directories whose S3 objects record none; default: 755
    #[arg(long, hide = true, value_name = "MODE", value_parser = parse_mode)]
    dir_mode: Option<u32>,
}

/// How to find a bucket on S3, and who pays. `ebb doctor` has these options, too.
#[derive(Args, Debug)]
pub(crate) struct AccessOptions {
    /// The region to try first; default: AWS_REGION, else the profile's. The store may name another
    #[arg(long, hide = true, value_parser = parse_name)]
    region: Option<String>,
    /// The AWS profile, or none; default: the AWS_ variables
    #[arg(long, hide = true, value_name = "NAME", value_parser = parse_name)]
    profile: Option<String>,
    /// Pay for the requests to a bucket with Requester Pays
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    requester_pays: Option<bool>,
}

impl AccessOptions {
    /// Returns `before`, with the options that are given.
    fn over(&self, before: &BucketAccess) -> BucketAccess {
        BucketAccess {
            region: self.region.as_ref().or(before.region.as_ref()).cloned(),
            profile: self
                .profile
                .as_ref()
                .or(before.profile.as_ref())
                .filter(|p| *p != NONE)
                .cloned(),
            requester_pays: self.requester_pays.unwrap_or(before.requester_pays),
        }
    }

    /// Applies the options to a bucket that has none of them yet.
    pub(crate) fn apply_to(&self, config: BucketConfig) -> BucketConfig {
        let BucketAccess { region, profile, requester_pays } = self.over(&BucketAccess::default());
        BucketConfig { region, profile, requester_pays, ..config }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    Some(text.trim().to_owned()).filter(|name| !name.is_empty()).ok_or_else(|| "give a name".into())
}

fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| "use octal digits, such as 664".to_owned())
}

impl BucketOptions {
    /// Whether the options forbid writes to the bucket.
    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only || self.at.is_some()
    }

    /// Applies the options to a new cluster.
    pub(crate) fn apply_to_new_cluster(&self, config: &mut ClusterConfig) -> Result<(), CliError> {
        if self.read_only && config.embedded_s3 {
            return Err(CliError::usage("--read-only needs a bucket to read: give --bucket"));
        }
        if self.at.is_some() && config.embedded_s3 {
            return Err(CliError::usage("--at needs a bucket that keeps versions: give --bucket"));
        }
        config.read_only = self.is_read_only();
        config.at_unix_ms = self.at;
        config.foreign_objects.uid = nix::unistd::geteuid().as_raw();
        config.foreign_objects.gid = nix::unistd::getegid().as_raw();
        self.apply(config)
    }

    /// Applies the options to a bucket that is added to a cluster. As in `chown`, the id -1 stands
    /// for none. The leader then chooses it.
    pub(crate) fn apply_to_added_bucket(&self, config: BucketConfig) -> BucketConfig {
        BucketConfig {
            read_only: self.is_read_only(),
            at_unix_ms: self.at,
            sse: self.sse.clone().filter(|sse| sse != NONE),
            sse_kms_key_id: self.sse_kms_key_id.clone(),
            storage_class: self.storage_class.as_ref().map(|class| class.to_ascii_uppercase()),
            uid: self.uid.unwrap_or(u32::MAX),
            gid: self.gid.unwrap_or(u32::MAX),
            file_mode: self.file_mode.unwrap_or(config.file_mode),
            dir_mode: self.dir_mode.unwrap_or(config.dir_mode),
            ..self.access.apply_to(config)
        }
    }

    /// Applies the options to an existing cluster's configuration. Fails for changes that the
    /// cluster could not put into effect:
    ///
    /// - `--read-only` for a cluster that writes to its bucket,
    /// - another time than the one that the cluster shows,
    /// - other default owners or modes before `ebb down` has removed the cluster's metadata, which
    ///   has the old ones,
    /// - another encryption, storage class, region, profile or payer while servers are running.
    pub(crate) fn apply_to_existing_cluster(
        &self,
        config: &mut ClusterConfig,
        cluster_dir: &ClusterDir,
    ) -> Result<(), CliError> {
        let before = config.clone();
        self.apply(config)?;
        let is_running =
            || is_any_voter_running(cluster_dir, &before) || is_controller_running(cluster_dir);
        let changed = match config.new_objects != before.new_objects {
            true => Some("encryption or storage class"),
            false => (config.access != before.access).then_some("region, profile or payer"),
        };
        let why = if self.read_only && !before.read_only {
            format!(
                "the cluster in {} writes to its bucket: use another --dir for a read-only one",
                cluster_dir.dir().display()
            )
        } else if self.at.is_some() && self.at != before.at_unix_ms {
            format!(
                "the cluster in {} shows its bucket at {}: leave out --at, or use another --dir",
                cluster_dir.dir().display(),
                before.at_unix_ms.map_or("present".to_owned(), ebb_bucket::format_unix_ms)
            )
        } else if config.foreign_objects != before.foreign_objects && cluster_dir.has_metadata() {
            "the cluster knows its files with other owners or modes: run `ebb down` first".into()
        } else if let Some(what) = changed.filter(|_| is_running()) {
            format!(
                "the servers run with another {what}: run `ebb down` or `ebb down --keep` first"
            )
        } else {
            return Ok(());
        };
        Err(CliError::usage(why))
    }

    fn apply(&self, config: &mut ClusterConfig) -> Result<(), CliError> {
        let new = &mut config.new_objects;
        if let Some(sse) = &self.sse {
            new.sse = Some(sse.clone()).filter(|sse| sse != NONE);
            new.sse_kms_key_id = self.sse_kms_key_id.clone();
        }
        if let Some(class) = &self.storage_class {
            new.storage_class = Some(class.to_ascii_uppercase());
        }
        if config.embedded_s3 && (new.sse.is_some() || new.storage_class.is_some()) {
            return Err(CliError::usage(
                "the embedded S3 server has no encryption and no storage classes: give --bucket",
            ));
        }
        config.access = self.access.over(&config.access);
        if config.embedded_s3 && config.access != BucketAccess::default() {
            return Err(CliError::usage("--region, --profile and --requester-pays need --bucket"));
        }
        let foreign = &mut config.foreign_objects;
        foreign.uid = self.uid.unwrap_or(foreign.uid);
        foreign.gid = self.gid.unwrap_or(foreign.gid);
        foreign.file_mode = self.file_mode.or(foreign.file_mode);
        foreign.dir_mode = self.dir_mode.or(foreign.dir_mode);
        crate::cluster::launch::bucket_config(config).map(drop).map_err(CliError::usage)
    }
}
