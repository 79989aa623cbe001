//! `ebb doctor`: checks this machine, the bucket and the cluster, and says what to do about each
//! finding. It changes nothing but a test file on each disk, and test objects below `.ebb/probe/`.
//!
//! [`DoctorCheckTargets::from_args_and_config_files`] reads the settings on this machine, to learn
//! which directories, ports, bucket and cluster to check. Then three checks run at the same time,
//! and each adds
//! [`Findings`]: `machine.rs` checks the kernel, limits, FUSE and disks; `cluster.rs` checks the
//! bucket, and the running cluster, whose warnings get their advice from `advice.rs`.
//! `production.rs` adds warnings for a cluster that serves other machines.
//! [`doctor_command`] prints the findings. With `--bundle`, `bundle.rs` also packs the findings,
//! the status, the settings and the logs into an archive without secrets. With `--thorough`,
//! `thorough.rs` then works on the bucket through a throw-away cluster, in a prefix of its own.

mod advice;
mod bundle;
mod cluster;
mod machine;
mod production;
mod scratch;
mod thorough;
mod workload;

use crate::cluster::local::{is_any_voter_running, is_controller_running};
use clap::Args;
use cluster::Credentials;
use ebb_bucket::BucketConfig;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::io::IoSetting;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The command-line arguments of `ebb doctor`.
#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Bucket to check (s3://, gs:// or az://), with this shell's login, else that of meta.toml;
    /// default: the cluster's
    #[arg(long, value_name = "URL")]
    bucket: Option<String>,
    /// URL of the S3 server for --bucket, if it isn't AWS
    #[arg(long, alias = "endpoint", value_name = "URL", requires = "bucket")]
    s3_endpoint: Option<String>,
    #[command(flatten)]
    access: crate::cluster::bucket_options::AccessOptions,
    /// Check only that the bucket can be read
    #[arg(long, requires = "bucket")]
    read_only: bool,
    /// Also run a throw-away cluster in a new prefix of the bucket, for a few minutes; the report
    /// has no secrets
    #[arg(long, requires = "bucket", conflicts_with = "read_only")]
    pub thorough: bool,
    /// Configuration file of a server whose disk, ports and bucket to check; default:
    /// /etc/ebb/meta.toml and /etc/ebb/data.toml
    #[arg(long, value_name = "FILE", value_parser = ebb_cli::target::path_parser())]
    config: Vec<PathBuf>,
    /// Also write an archive for a bug report: findings, status, settings and logs, without
    /// secrets; default FILE: ebb-bundle.tar.gz
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "ebb-bundle.tar.gz")]
    #[arg(value_parser = ebb_cli::target::path_parser())]
    bundle: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    /// Ebbtide works, but worse, or only in part.
    Warning,
    /// Ebbtide doesn't work, or dirty data can't reach S3.
    Error,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
struct Finding {
    check: &'static str,
    level: Severity,
    found: String,
    /// Advice on how to fix the problem; empty for [`Severity::Ok`].
    advice: String,
}

#[derive(Debug, Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add_ok(&mut self, check: &'static str, found: impl ToString) {
        self.add(Severity::Ok, check, found, "");
    }
    fn add_warning(&mut self, check: &'static str, found: impl ToString, advice: &str) {
        self.add(Severity::Warning, check, found, advice);
    }
    fn add_error(&mut self, check: &'static str, found: impl ToString, advice: &str) {
        self.add(Severity::Error, check, found, advice);
    }
    fn add(&mut self, level: Severity, check: &'static str, found: impl ToString, advice: &str) {
        self.0.push(Finding { check, level, found: found.to_string(), advice: advice.into() });
    }
    fn count(&self, level: Severity) -> usize {
        self.0.iter().filter(|finding| finding.level == level).count()
    }

    fn to_text(&self) -> String {
        let mut text = String::new();
        for Finding { check, level, found, advice } in &self.0 {
            let level = ["ok", "WARNING", "ERROR"][*level as usize];
            // With the indentation, a name with a line feed can't forge a finding.
            let found = found.replace('\n', "\n  ");
            text += &format!("{level:<8} {check:<11} {found}\n");
            if !advice.is_empty() {
                text += &format!("{:21}-> {advice}\n", "");
            }
        }
        let (errors, warnings) = (self.count(Severity::Error), self.count(Severity::Warning));
        text + &format!("\nerrors: {errors}, warnings: {warnings}")
    }
}

/// The directories, ports, bucket and servers that `ebb doctor` checks, as found in the
/// configuration files on this machine.
#[derive(Default)]
struct DoctorCheckTargets {
    /// Directories for data or metadata. They need not exist yet.
    storage_dirs: Vec<PathBuf>,
    /// The setting `io` of this machine's data nodes.
    io: IoSetting,
    /// The addresses on which the configured servers listen when they run. If the cluster doesn't
    /// answer, `ebb doctor` checks that these ports are free.
    listen_addresses: Vec<String>,
    bucket: Option<BucketConfig>,
    /// The reason to show if `bucket` is `None`, and the bucket is therefore not checked.
    bucket_skip_reason: &'static str,
    /// The paths of the configuration files that were found.
    config_files: Vec<PathBuf>,
    /// Files with the cluster's key.
    cluster_key_files: Vec<PathBuf>,
    /// The directories in which servers on this machine find the credentials of added buckets.
    credentials_dirs: Vec<PathBuf>,
    /// The addresses of the metadata servers, from the servers' configuration files.
    meta_addresses: Vec<String>,
    /// Whether a cluster is expected to answer.
    expects_running_cluster: bool,
    /// The directory of a cluster that has stopped, and still has its metadata.
    stopped_cluster_dir: Option<PathBuf>,
}

impl DoctorCheckTargets {
    fn from_args_and_config_files(
        cli: &GlobalOptions,
        args: &DoctorArgs,
        findings: &mut Findings,
    ) -> Result<Self, CliError> {
        let bucket_skip_reason = "none is known here; --bucket checks one";
        let mut found = Self {
            bucket_skip_reason,
            expects_running_cluster: cli.cluster.is_some(),
            ..Self::default()
        };
        found.cluster_key_files.extend(cli.key_file.clone());
        let cluster_dir = find::local_cluster_dir(cli)?;
        found.credentials_dirs =
            vec![cluster_dir.credentials_dir(), ebb_bucket::credentials_dir_of_process()];
        let is_local =
            cli.cluster.is_none() && args.config.is_empty() && cluster_dir.has_cluster_config();
        let mut dirs = vec![cluster_dir.dir().to_owned()];
        let default_files =
            find::SERVER_CONFIG_FILES.map(PathBuf::from).into_iter().filter(|file| file.exists());
        let default_files = default_files.filter(|_| !is_local && args.config.is_empty());
        for file in default_files.chain(args.config.iter().cloned()) {
            if let Err(why) = found.add_server_config_file(&file) {
                let advice =
                    "give a server's file (docs/run/OPERATIONS.md) that this user may read";
                findings.add_error("settings", format!("{}: {why}", file.display()), advice);
            }
            found.config_files.push(file);
        }
        if is_local {
            found.config_files.push(cluster_dir.config_path());
            found.cluster_key_files.push(cluster_dir.cluster_key_path());
            match cluster_dir.load_config() {
                Ok(config) => {
                    found.io = config.tuning.io;
                    // Check each server's directory separately, because each may be a symbolic link
                    // to another disk.
                    dirs.extend(
                        config.voters().iter().map(|voter| cluster_dir.voter_dir(voter.id)),
                    );
                    dirs.extend([cluster_dir.data_nodes_dir(), cluster_dir.embedded_s3_dir()]);
                    found.expects_running_cluster = is_controller_running(&cluster_dir)
                        || is_any_voter_running(&cluster_dir, &config);
                    if !found.expects_running_cluster {
                        found.stopped_cluster_dir =
                            cluster_dir.has_metadata().then(|| cluster_dir.dir().to_owned());
                        found.listen_addresses = config.meta_addresses();
                        let gateway = config.tuning.gateway_address(config.gateway_port);
                        let page = config.tuning.web_page_address(config.page_port);
                        // Check the metrics port only if the settings name one. Otherwise `ebb up`
                        // finds a free port.
                        let http_addresses = [gateway, page, config.tuning.metrics.parse().ok()];
                        found
                            .listen_addresses
                            .extend(http_addresses.iter().flatten().map(ToString::to_string));
                        found.listen_addresses.push(config.address_with_port(config.s3_port));
                    }
                    match config.embedded_s3 && !found.expects_running_cluster {
                        true => {
                            found.bucket_skip_reason = "the embedded S3 server starts with `ebb up`"
                        }
                        false => found.bucket = crate::cluster::launch::bucket_config(&config).ok(),
                    }
                }
                Err(e) => {
                    findings.add_error("settings", e, "correct the file (docs/run/CONFIG.md)")
                }
            }
        }
        if found.meta_addresses.is_empty() && cli.cluster.is_none() {
            match cluster_dir.config_path().try_exists() {
                Ok(_) => found.storage_dirs.extend(dirs),
                // The cluster directory can't be read, probably because it belongs to another user.
                // Assume that a cluster is running there. `check_cluster` then tries to connect,
                // and tells the user how to get access.
                Err(_) => found.expects_running_cluster = true,
            }
        }
        if let Some(url) = &args.bucket {
            let bucket = BucketConfig::from_url(url).ok_or_else(|| {
                CliError::usage(format!("--bucket must be {}", ebb_bucket::BUCKET_URL_FORMS))
            })?;
            let bucket = args.access.apply_to(bucket);
            bucket.validate().map_err(CliError::usage)?;
            let (endpoint, read_only) = (args.s3_endpoint.clone(), args.read_only);
            let bucket = BucketConfig { endpoint, read_only, ..bucket };
            found.bucket = Some(match found.bucket.take().filter(|_| !is_local) {
                Some(of_server) => with_access_of_server(bucket, of_server),
                None => bucket,
            });
        }
        Ok(found)
    }

    /// Reads the configuration file of a metadata server, a data node or a gateway, and adds that
    /// server's directory, ports and key file to the things to check.
    fn add_server_config_file(&mut self, file: &Path) -> Result<(), String> {
        let text = ebb_values::read_small_file(file).map_err(|e| e.to_string())?;
        // Report only the TOML error's message. The full error quotes the faulty line, which may
        // contain a secret.
        let message_only = |e: toml::de::Error| e.message().to_owned();
        let table: toml::Table = toml::from_str(&text).map_err(message_only)?;
        if !table.contains_key("key_file") {
            return Err("it has no key_file, so it is not the file of a server".into());
        }
        if table.get("bucket").is_some_and(toml::Value::is_str) {
            let gateway: ebb_gateway::GatewayConfig =
                toml::from_str(&text).map_err(message_only)?;
            self.listen_addresses.push(gateway.listen.to_string());
            self.meta_addresses.extend(gateway.meta);
            self.cluster_key_files.push(gateway.key_file);
        } else if table.contains_key("bucket") {
            let meta: ebb_metaplane::MetaConfig = toml::from_str(&text).map_err(message_only)?;
            self.meta_addresses.extend(meta.members.into_values().chain([meta.listen.clone()]));
            self.listen_addresses.push(meta.listen);
            self.storage_dirs.push(meta.dir);
            self.cluster_key_files.push(meta.key_file);
            self.bucket = Some(meta.bucket);
        } else {
            let node: ebb_dataplane::NodeConfig = toml::from_str(&text).map_err(message_only)?;
            node.validate().map_err(|e| e.to_string())?;
            self.io = node.io;
            self.listen_addresses
                .extend(node.ports.iter().map(|port| format!("{}:{port}", node.listen)));
            self.meta_addresses.extend(node.meta);
            // Skip the disk check for a memory node (a data node without a disk), whose directory
            // is in memory on purpose.
            self.storage_dirs.extend((!node.memory).then_some(node.dir));
            self.cluster_key_files.push(node.key_file);
        }
        self.expects_running_cluster = true;
        Ok(())
    }
}

/// Returns `named` with the endpoint and the credentials of a server's configuration, if both are
/// the same bucket, and this shell has no key of its own.
fn with_access_of_server(named: BucketConfig, of_server: BucketConfig) -> BucketConfig {
    let has_own_key = ["AWS_ACCESS_KEY_ID", "AWS_PROFILE"].map(std::env::var_os) != [None, None];
    let is_same = (named.store, &named.account, &named.bucket)
        == (of_server.store, &of_server.account, &of_server.bucket)
        && (named.endpoint.is_none() || named.endpoint == of_server.endpoint);
    if has_own_key || named.profile.is_some() || !is_same {
        return named;
    }
    BucketConfig {
        endpoint: of_server.endpoint,
        region: named.region.clone().or(of_server.region),
        profile: of_server.profile,
        requester_pays: named.requester_pays || of_server.requester_pays,
        path_style: of_server.path_style,
        credentials: of_server.credentials,
        credentials_name: of_server.credentials_name,
        ..named
    }
}

/// Runs the command `ebb doctor`. Exits with 1 if any check has found an error.
pub(crate) async fn doctor_command(cli: &GlobalOptions, args: &DoctorArgs) -> Result<(), CliError> {
    let mut findings = Findings::default();
    let targets = DoctorCheckTargets::from_args_and_config_files(cli, args, &mut findings)?;
    let spinner = output::spinner("checking", cli.json);
    let (dirs, mut bucket_findings) = (targets.storage_dirs.clone(), Findings::default());
    let io = targets.io;
    let machine = tokio::task::spawn_blocking(move || machine::check_machine(&dirs, io));
    let mut cluster_findings = Findings::default();
    let (status, credentials) = tokio::join!(
        Box::pin(cluster::check_cluster(cli, &targets, &mut cluster_findings)),
        Box::pin(cluster::check_bucket(&targets, &mut bucket_findings))
    );
    if credentials == Credentials::Missing && status.is_some() && args.bucket.is_none() {
        // This shell lacks S3 credentials, which is no fault: the running servers have their own,
        // and the cluster's status reports their S3 errors. So drop the findings about the bucket.
        bucket_findings.0.clear();
        bucket_findings
            .add_ok("bucket", "not checked from here: this shell lacks the servers' credentials");
    }
    findings.0.extend(machine.await.map_err(CliError::new)?.0);
    if status.is_none() {
        machine::check_ports_are_free(&targets, &mut findings);
    }
    // A thorough check must be able to remove its objects.
    let is_bucket_usable =
        credentials == Credentials::Usable && bucket_findings.count(Severity::Error) == 0;
    findings.0.extend(bucket_findings.0);
    let is_new = |new: &Finding| !findings.0.iter().any(|old| old.found == new.found);
    cluster_findings.0.retain(is_new);
    findings.0.extend(cluster_findings.0);
    if let Some(bucket) = targets.bucket.as_ref().filter(|_| args.thorough) {
        if is_bucket_usable {
            let checked = thorough::check_bucket_thoroughly(bucket, &spinner, &mut findings);
            if let Err(error) = Box::pin(checked).await {
                findings.add_error("thorough", error, "correct that, and run it again");
            }
        } else {
            findings.add_error("thorough", "not run", "first correct the findings of the bucket");
        }
        bundle::redact_findings(&mut findings, &targets);
    }
    spinner.finish_and_clear();
    let mut bundle = None;
    if let Some(file) = &args.bundle {
        let name = file.display();
        match bundle::write_support_bundle(
            file,
            cli,
            &targets,
            &findings.to_text(),
            status.as_ref(),
        ) {
            Ok(()) => {
                let note = "has no keys and no file data, but names of files and addresses";
                findings.add_ok("bundle", format!("{name} {note}"));
                bundle = Some(file);
            }
            Err(e) => {
                findings.add_error("bundle", format!("{name}: {e}"), "give --bundle a new file")
            }
        }
    }
    let (errors, text) = (findings.count(Severity::Error), findings.to_text());
    let (findings, warnings) = (&findings.0, findings.count(Severity::Warning));
    match cli.json {
        true => output::print_json(&serde_json::json!({
            "findings": findings, "errors": errors, "warnings": warnings, "bundle": bundle,
        }))?,
        false => output::print_lines(&text)?,
    }
    match errors {
        0 => Ok(()),
        _ => Err(CliError::new("the doctor has found errors: the arrows say what to do")),
    }
}
