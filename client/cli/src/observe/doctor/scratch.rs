//! The throw-away cluster of `ebb doctor --thorough`: its directory, its processes and its prefix.
//!
//! The directory and the prefix are new, and have a random name. The cluster and the client of the
//! bucket know only that prefix, so neither can change an object outside of it (I13).

use crate::cluster::up::random_bytes;
use ebb_bucket::{Bucket, BucketConfig, ListRequest, S3Error};
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_client::{ClientConfig, Cluster, FileSystem};
use ebb_controller::program::{OWN_EXECUTABLE_PATH, command_with_own_argv0};
use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

/// The parent of the cluster's directory, unless TMPDIR is set. `/tmp` is often in memory.
const TEMPORARY_DIR_DEFAULT: &str = "/var/tmp";
/// The cluster flushes only on request, so that another writer can come first.
const TUNING: &str = "flush_after_ms = 600000\ngateway = \"\"\nmetrics = \"\"\nmemory_bytes = 0\n";
/// Variables that would lead a command to another cluster, or change the lines of the logs.
const UNSET_VARIABLES: [&str; 5] =
    ["EBB_CLUSTER", "EBB_KEY_FILE", "EBB_TOKEN", "EBB_TOKEN_FILE", "EBB_LOG"];
/// Number of warnings of each server that the report of a failed step has.
const WARNINGS_PER_SERVER_MAX: usize = 5;
const KILL_ROUNDS_MAX: usize = 100;
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each round deletes one page of a listing, which has room for all objects of the workload.
const DELETE_ROUNDS_MAX: usize = 5;
/// The pause before each round, in which the last requests of killed servers can end.
const DELETE_ROUND_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct ScratchCluster {
    /// Has the cluster's directory and its file of settings.
    base_dir: PathBuf,
    /// A client for the cluster's prefix.
    pub(super) bucket: Bucket,
}

impl ScratchCluster {
    /// Makes the directory. Sends no request, and starts no server.
    pub(super) async fn create(parent: &BucketConfig) -> Result<Self, CliError> {
        let name = format!("doctor-{}", hex::encode(random_bytes(8)?));
        // A cluster that serves the parent shows nothing below `.ebb/`.
        let prefix = format!("{}.ebb/{name}/", parent.key_prefix());
        let bucket = Bucket::connect(BucketConfig { prefix, ..parent.clone() }).await;
        let temporary = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty());
        let temporary = PathBuf::from(temporary.unwrap_or_else(|| TEMPORARY_DIR_DEFAULT.into()));
        let temporary =
            std::path::absolute(&temporary).map_err(|e| CliError::at_path(&temporary, e))?;
        let base_dir = temporary.join(format!("ebb-{name}"));
        std::fs::create_dir(&base_dir).map_err(|e| {
            CliError::at_path(&base_dir, e).context("set TMPDIR to a directory on a disk")
        })?;
        Ok(Self { base_dir, bucket })
    }

    fn cluster_dir(&self) -> PathBuf {
        self.base_dir.join("cluster")
    }

    /// Runs a command of this program on the cluster. The error has all that the command printed.
    async fn run(&self, arguments: &[&str]) -> Result<(), CliError> {
        let mut command = command_with_own_argv0(OWN_EXECUTABLE_PATH);
        command.args(arguments).env("EBB_DIR", self.cluster_dir()).stdin(Stdio::null());
        // In a group of its own, the command doesn't get the terminal's Ctrl-C.
        command.process_group(0);
        for name in UNSET_VARIABLES {
            command.env_remove(name);
        }
        // The configuration of `ebb up` has no place for what a server's file may have given.
        let config = self.bucket.config();
        if let Some(key) =
            config.credentials.as_ref().filter(|_| config.store == ebb_bucket::StoreKind::S3)
        {
            command.env("AWS_ACCESS_KEY_ID", &key.access_key);
            command.env("AWS_SECRET_ACCESS_KEY", &key.secret_key);
            command.envs(key.session_token.iter().map(|token| ("AWS_SESSION_TOKEN", token)));
        }
        let mut command = tokio::process::Command::from(command);
        let ended = command.kill_on_drop(true).output().await;
        let name = format!("`ebb {}`", arguments.first().unwrap_or(&""));
        let ended = ended.map_err(|e| CliError::new(format!("cannot run {name}: {e}")))?;
        if ended.status.success() {
            return Ok(());
        }
        let printed = [ended.stderr, ended.stdout].concat();
        let printed = String::from_utf8_lossy(&printed).trim().replace('\n', "\n    ");
        Err(CliError::from_lines(&format!("{name}: {printed}"), 1))
    }

    /// Starts a new cluster, which knows only what the bucket has.
    pub(super) async fn up(&self) -> Result<(), CliError> {
        let tuning = self.base_dir.join("tuning.toml");
        std::fs::write(&tuning, TUNING).map_err(|e| CliError::at_path(&tuning, e))?;
        let config = self.bucket.config();
        let (tuning, url) = (tuning.display().to_string(), config.url());
        let mut arguments = vec!["up", "--detach", "--nodes", "1", "--size", "512MiB"];
        arguments.extend(["--config", tuning.as_str(), "--bucket", url.as_str()]);
        let options = [
            ("--s3-endpoint", &config.endpoint),
            ("--region", &config.region),
            ("--profile", &config.profile),
        ];
        for (option, value) in options {
            arguments.extend(value.iter().flat_map(|value| [option, value]));
        }
        arguments.extend(config.requester_pays.then_some("--requester-pays"));
        self.run(&arguments).await
    }

    pub(super) async fn flush(&self) -> Result<(), CliError> {
        self.run(&["flush", "--wait"]).await
    }

    /// Stops the cluster, and removes its directory.
    pub(super) async fn down(&self) -> Result<(), CliError> {
        self.run(&["down"]).await?;
        let dir = self.cluster_dir();
        std::fs::remove_dir_all(&dir).map_err(|e| CliError::at_path(&dir, e))
    }

    /// Opens a session with the cluster's own key, also if this shell has a token.
    pub(super) async fn connect(&self) -> Result<FileSystem, CliError> {
        let (addresses, key) = find::local_meta_addresses_and_key(&self.cluster_dir())?;
        let cluster = Cluster::connect(addresses, key, "ebb doctor", ClientConfig::default());
        Ok(FileSystem::new(&cluster.await?))
    }

    /// The last warnings and errors in the log of each server.
    pub(super) fn last_warnings_of_servers(&self) -> Vec<String> {
        let mut found = Vec::new();
        let logs = std::fs::read_dir(self.cluster_dir().join("log"));
        for log in logs.into_iter().flatten().flatten() {
            let name = log.file_name().to_string_lossy().into_owned();
            let text = std::fs::read_to_string(log.path()).unwrap_or_default();
            let is_warning = |line: &&str| line.contains(" WARN ") || line.contains(" ERROR ");
            let warnings = Vec::from_iter(text.lines().filter(is_warning));
            let skipped = warnings.len().saturating_sub(WARNINGS_PER_SERVER_MAX);
            found.extend(warnings[skipped..].iter().map(|line| format!("{name}: {line}")));
        }
        found
    }

    /// The processes that [`Self::run`] has started, and those that they have started. They all
    /// inherit its EBB_DIR. The pid files wouldn't do, because a starting server has none yet.
    fn processes(&self) -> Vec<Pid> {
        let dir = self.cluster_dir();
        let wanted = ["EBB_DIR=".as_bytes(), dir.as_os_str().as_bytes()].concat();
        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else { continue };
            let variables = std::fs::read(entry.path().join("environ")).unwrap_or_default();
            if variables.split(|byte| *byte == 0).any(|variable| variable == wanted.as_slice()) {
                found.push(Pid::from_raw(pid));
            }
        }
        found
    }

    /// Kills the servers, because `ebb down` needs a cluster and a store that work.
    pub(super) async fn remove_servers_and_directory(&self) -> Result<(), CliError> {
        // One search may miss a process, which shows no variables in the middle of its exec.
        let mut was_empty = false;
        for _ in 0..KILL_ROUNDS_MAX {
            let processes = self.processes();
            if was_empty && processes.is_empty() {
                break;
            }
            was_empty = processes.is_empty();
            for pid in processes {
                let _ = kill(pid, Signal::SIGKILL);
            }
            tokio::time::sleep(KILL_POLL_INTERVAL).await;
        }
        std::fs::remove_dir_all(&self.base_dir).map_err(|e| CliError::at_path(&self.base_dir, e))
    }

    /// Deletes all objects in the prefix, and aborts its uploads. `large_keys` are the keys that
    /// may have an upload: MinIO lists the uploads of a key, but not those of a prefix.
    pub(super) async fn remove_objects(&self, large_keys: &[&str]) -> Result<(), CliError> {
        let mut failure = CliError::s3("the store still lists deleted objects");
        for _ in 0..DELETE_ROUNDS_MAX {
            tokio::time::sleep(DELETE_ROUND_PAUSE).await;
            match self.delete_listed(large_keys).await {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => failure = CliError::s3(error),
            }
        }
        Err(failure)
    }

    /// Returns the number of objects that it has found.
    async fn delete_listed(&self, large_keys: &[&str]) -> Result<usize, S3Error> {
        let bucket = &self.bucket;
        for prefix in large_keys.iter().copied().chain([""]) {
            // Only S3 has such a listing, and the right to it is optional.
            for listed in bucket.list_multipart_uploads(prefix).await.unwrap_or_default() {
                bucket.abort_multipart(&listed.key, &listed.upload).await?;
            }
        }
        let objects = bucket.list(&ListRequest::default()).await?.objects;
        let deletes = objects.iter().map(|object| bucket.delete(&object.key, None));
        for deleted in join_all(deletes).await {
            deleted?;
        }
        Ok(objects.len())
    }
}
