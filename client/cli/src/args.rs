//! The command line.

use clap::{Args, Parser, Subcommand};
use ebb_cli::target::{Target, maybe_empty, parse_bytes, version};
use std::ffi::OsString;
use std::ops::Deref;
use std::path::PathBuf;

/// Ebbtide: an elastic file system over S3.
#[derive(Parser, Debug)]
#[command(name = "ebb", version = version(), max_term_width = 100, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub target: Target,
    /// What to do
    #[command(subcommand)]
    pub command: Command,
}

impl Deref for Cli {
    type Target = Target;
    fn deref(&self) -> &Target {
        &self.target
    }
}

impl Cli {
    /// Ignores empty values (`EBB_DIR=`). Takes the cluster of `mount` also in the form of
    /// mount(8): as SOURCE, with the option `key_file=FILE` or `token_file=FILE`.
    pub(crate) fn completed(mut self) -> Self {
        self.target = self.target.completed();
        let Command::Mount(mount) = &mut self.command else { return self };
        mount.foreground |= !mount.fd.is_empty();
        if mount.target.len() == 2 {
            let source = mount.target.remove(0);
            mount.source = Some(source.clone());
            if source.contains('/') {
                (self.target.dir, self.target.cluster) = (Some(source.into()), None);
            } else {
                self.target.cluster = Some(source);
            }
        }
        mount.options.retain(|option| {
            match option.split_once('=') {
                Some(("key_file", file)) => self.target.key_file = Some(file.into()),
                Some(("token_file", file)) => self.target.token_file = Some(file.into()),
                _ => return true,
            }
            false
        });
        self
    }
}

/// What to do.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start a cluster on this machine, or take over a running one
    #[command(after_help = crate::cluster::bucket_options::MORE)]
    Up(Box<Up>),
    /// Flush everything to S3, then stop; refuses to drop dirty data
    Down(Down),
    /// Show nodes, placement groups, dirty data, hit rates and warnings
    Status,
    /// Watch the cluster in the terminal: is the data safe, the last hour, nodes, costs
    Top(crate::observe::status::Top),
    /// Print a link to the cluster's web page, with a token in it
    Page(crate::users::page_link::Link),
    /// List data nodes, or give up one that never comes back
    Node(Node),
    /// List, add, remove or replace metadata servers
    Meta(Meta),
    /// Resize to N data nodes (0 is allowed), after a flush of their dirty data
    Scale(Scale),
    /// Run commands with a directory that is removed when they end
    Job(Job),
    /// Add, list or revoke users
    #[command(subcommand)]
    User(crate::users::args::User),
    /// Make a directory a volume, with an owner and a quota; share it
    #[command(subcommand)]
    Volume(crate::users::args::Volume),
    /// Make a token, with which a user reaches their volumes
    #[command(subcommand)]
    Token(crate::users::args::Token),
    /// Show the bill: bytes times time, stored and cached, by user, volume and job
    Usage(crate::users::args::Usage),
    /// Clear a user's cache
    #[command(subcommand)]
    Cache(crate::users::args::Cache),
    /// Mount the file system
    Mount(Mount),
    /// Unmount the file system
    Umount(Umount),
    /// Show a mount's calls, requests, cache hits and memory: live, or for one command
    Stats(crate::observe::stats::Stats),
    /// Copy files between local paths and ebb:/path
    #[command(override_usage = "ebb cp [OPTIONS] <SOURCE>... <TARGET>")]
    Cp(Cp),
    /// List a directory
    Ls(Ls),
    /// Print files
    Cat(Paths),
    /// Show attributes of files
    Stat(Paths),
    /// Create directories
    Mkdir(Mkdir),
    /// Rename a file or directory
    Mv(Mv),
    /// Remove files or directories
    Rm(Rm),
    /// Write a subtree's dirty data to S3 now
    Flush(FlushArgs),
    /// Take back the renames, deletes and changes of attributes that S3 refuses; loses no data
    Revert,
    /// Drop a subtree's clean data from the cache
    Evict(OnePath),
    /// Fetch a subtree's data into the cache
    Warm(OnePath),
    /// Check the namespace of a running cluster, or, with --device, the devices of a stopped node
    #[command(
        long_about = "Checks the namespace of a running cluster: every inode, name, key, handle and count against the \
        others, and the dirty data on the data nodes against the namespace. --repair repairs what can be derived from \
        other records; it removes no name and no data. --device checks the device files of stopped nodes instead: every \
        structure and every block's checksum. It changes nothing."
    )]
    Fsck(Fsck),
    /// Check this machine, the bucket and the cluster, and say what to do
    Doctor(crate::observe::doctor::Doctor),
    /// Print the script with which a shell completes commands
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write the man pages
    #[command(hide = true)]
    ManPages {
        /// An existing directory for them
        directory: PathBuf,
    },
    /// Print the variables by which S3 tools find the gateway (`eval "$(ebb env)"`)
    Env {
        /// Those of the bucket itself, which has a change only after its flush
        #[arg(long)]
        bucket: bool,
        /// The gateway, if it isn't that of the local cluster
        #[arg(long, env = "EBB_GATEWAY", value_name = "URL")]
        gateway: Option<String>,
    },
    /// Exchange the JWT of an OIDC provider for a token, and write that to --token-file
    Login {
        /// A gateway that trusts the provider
        #[arg(long, env = "EBB_GATEWAY", value_name = "URL")]
        gateway: String,
        /// File with the JWT
        #[arg(long, env = "AWS_WEB_IDENTITY_TOKEN_FILE", value_name = "FILE")]
        jwt_file: PathBuf,
    },
    /// Run a benchmark (starts `ebb-bench`)
    #[command(disable_help_flag = true)]
    Bench(Bench),
    /// Run one server; `ebb up` does this for a local cluster
    Serve(Serve),
}

/// `ebb up`
#[derive(Args, Debug)]
pub(crate) struct Up {
    /// s3://BUCKET[/PREFIX]; default: an embedded S3 server
    #[arg(long, value_name = "S3-URL")]
    pub bucket: Option<String>,
    /// The bucket's S3 server; default: AWS_ENDPOINT_URL, else AWS
    #[arg(long, value_name = "URL", requires = "bucket")]
    pub s3_endpoint: Option<String>,
    /// Data nodes; default: the load decides
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
    /// Metadata servers: with 3, one may fail; with 5, two; default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    pub meta: Option<u8>,
    /// Copies of dirty data, each on another node; default: 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub replicas: Option<u8>,
    /// Device space of each data node; default: 2GiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub size: Option<u64>,
    /// Where servers listen; PORT is for metadata; default: 127.0.0.1
    #[arg(long, value_name = "HOST[:PORT]")]
    pub address: Option<String>,
    /// File with more settings: see docs/CONFIG.md
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Also mount the file system on this directory
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Return when the cluster serves, and leave it running
    #[arg(long)]
    pub detach: bool,
    /// Take the bucket of a cluster that is gone; its unflushed data is lost
    #[arg(long)]
    pub steal_bucket: bool,
    #[command(flatten)]
    pub access: crate::cluster::bucket_options::BucketOptions,
    /// Takes the place of the global option in the help: `ebb up` refuses it.
    #[arg(long, hide = true, global = true, env = "EBB_CLUSTER")]
    cluster: Option<String>,
    /// The same.
    #[arg(long, hide = true, global = true, env = "EBB_KEY_FILE", value_parser = maybe_empty())]
    key_file: Option<PathBuf>,
    /// The same.
    #[arg(long, hide = true, global = true, env = "EBB_TOKEN_FILE", value_parser = maybe_empty())]
    token_file: Option<PathBuf>,
}

/// `ebb fsck`
#[derive(Args, Debug)]
pub(crate) struct Fsck {
    /// Device files (DIR/nodes/node-*/shard-*.ebb) or block devices of a stopped node
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "repair")]
    pub device: Vec<PathBuf>,
    /// Repair the findings, where possible
    #[arg(long)]
    pub repair: bool,
}

/// `ebb down`
#[derive(Args, Debug)]
pub(crate) struct Down {
    /// Stop at once, and keep dirty data in DIR for the next `ebb up`
    #[arg(long, conflicts_with = "abandon")]
    pub keep: bool,
    /// Stop, and DROP all data that is not in S3
    #[arg(long)]
    pub abandon: bool,
    /// End all jobs, and remove their files
    #[arg(long, conflicts_with = "keep")]
    pub end_jobs: bool,
    /// Give up, and change nothing, after S seconds without progress
    #[arg(long, value_name = "S", default_value_t = 60)]
    pub patience: u64,
}

/// `ebb node`
#[derive(Args, Debug)]
pub(crate) struct Node {
    /// What to do
    #[command(subcommand)]
    pub what: NodeWhat,
}

/// What to do with nodes.
#[derive(Subcommand, Debug)]
pub(crate) enum NodeWhat {
    /// List the nodes: state, groups, dirty data, and how long each has been cut off
    List,
    /// Move a node's groups to other nodes, or to S3, and remove it; then its process ends
    Drain {
        /// The node's name or number in `ebb node list`
        node: String,
        /// Return when the node has left
        #[arg(long)]
        wait: bool,
    },
    /// Show the files at risk on a node that never comes back; with --yes, give the node up
    Abandon(NodeAbandon),
}

/// `ebb node abandon`
#[derive(Args, Debug)]
pub(crate) struct NodeAbandon {
    /// The node's number in `ebb node list`; the node must be cut off
    pub node: u32,
    /// GIVE UP data that only this node has: its files go back to their objects in S3, or are lost
    #[arg(long)]
    pub yes: bool,
}

/// `ebb meta`
#[derive(Args, Debug)]
pub(crate) struct Meta {
    /// What to do
    #[command(subcommand)]
    pub what: MetaWhat,
}

/// What to do with the metadata plane.
#[derive(Subcommand, Debug)]
pub(crate) enum MetaWhat {
    /// List the voters: number, address, role, and how far each is behind
    List,
    /// Start a metadata server and make it a voter; or add one that runs elsewhere
    Add(MetaAdd),
    /// Remove a voter; a server that `ebb up` started is stopped, and its directory removed
    Remove(MetaId),
    /// Replace a voter that never comes back, for example because its disk is gone
    Replace(MetaId),
    /// Write all names, attributes and object keys to a file, while the cluster serves
    Dump(MetaDump),
    /// Load a dump into a new cluster on the same bucket, before its first mount
    #[command(
        long_about = "Makes the namespace from a dump, in a new cluster on the same bucket, before its first mount. \
        Use it when all metadata servers are lost, or to start without listing a large bucket. It deletes and \
        overwrites nothing in the bucket. If an object has changed since the dump, the cluster notices that when the \
        file is used. A dump doesn't contain data that only data nodes had: such a file goes back to its last object, or \
        is lost if it has none. Then the load needs --give-up-unstored. Repeat an interrupted load to continue it."
    )]
    Load(MetaLoad),
}

/// `ebb meta dump`
#[derive(Args, Debug)]
pub(crate) struct MetaDump {
    /// A new file, or `-` for standard output
    pub file: PathBuf,
    /// Replace an existing file
    #[arg(long)]
    pub force: bool,
}

/// `ebb meta load`
#[derive(Args, Debug)]
pub(crate) struct MetaLoad {
    /// A file from `ebb meta dump`
    pub file: PathBuf,
    /// Accept that files with data only on data nodes go back to their last object, or are lost
    #[arg(long)]
    pub give_up_unstored: bool,
}

/// `ebb meta add`
#[derive(Args, Debug)]
pub(crate) struct MetaAdd {
    /// Address of a server that runs elsewhere (`ebb serve meta` with `join = true`)
    #[arg(long, value_name = "HOST:PORT", requires = "id")]
    pub address: Option<String>,
    /// That server's `node_id`; a number can't be used twice
    #[arg(long, value_name = "N", requires = "address")]
    pub id: Option<u64>,
}

/// A voter.
#[derive(Args, Debug)]
pub(crate) struct MetaId {
    /// The voter's number in `ebb meta list`
    pub voter: u64,
}

/// `ebb scale`
#[derive(Args, Debug)]
pub(crate) struct Scale {
    /// A fixed number of data nodes (0: until a client needs one), or `auto`: the load decides
    #[arg(value_name = "N|auto", value_parser = parse_nodes)]
    pub nodes: Nodes,
    /// With auto: fewest data nodes
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub min: u32,
    /// With auto: most data nodes; default: one for each processor, or 8 elsewhere
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub max: u32,
    /// With auto: change nothing; `ebb status` shows what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Return when the cluster has this size
    #[arg(long)]
    pub wait: bool,
    /// With --wait: after S seconds, fail and restore the previous size
    #[arg(long, value_name = "S", default_value_t = 600)]
    pub deadline: u64,
}

/// The argument of `ebb scale`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nodes {
    Number(u32),
    Auto,
}

fn parse_nodes(text: &str) -> Result<Nodes, String> {
    match text {
        "auto" => Ok(Nodes::Auto),
        _ => text.parse().map(Nodes::Number).map_err(|_| "a number, or auto".to_owned()),
    }
}

/// `ebb job`
#[derive(Args, Debug)]
pub(crate) struct Job {
    /// What to do
    #[command(subcommand)]
    pub what: JobWhat,
}

/// What to do with jobs.
#[derive(Subcommand, Debug)]
pub(crate) enum JobWhat {
    /// Begin a job, run a command in it, and end it with the command
    #[command(
        long_about = "Begins a job, runs a command, and ends the job with it. EBB_JOB has the job's directory: below a \
        writable mount of the cluster on this machine, or, without one, as ebb:/path. All commands of `ebb` take both. EBB_JOB_PATH has its path in \
        the cluster. The exit code is that of the command."
    )]
    Run(JobRun),
    /// Begin a job, and print the path of its directory
    Begin(JobBegin),
    /// Keep a job alive for longer
    Hold(JobHold),
    /// End jobs, and remove their files
    End(JobEnd),
    /// List the jobs and their holders
    List,
    /// Show a job's files, bytes, holder and hints
    Show(OneJob),
    /// Copy a file or directory of a job to an ordinary path
    Keep(JobKeep),
}

/// The probable needs of a job. Hints limit nothing.
#[derive(Args, Debug)]
pub(crate) struct Hints {
    /// Keep the job's files in memory while there is room; a reboot loses them
    #[arg(long)]
    pub latency_sensitive: bool,
    /// Number of its workers
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub concurrency: u32,
    /// Space for its files
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub capacity: u64,
    /// Bytes that it reads and writes in a second
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, default_value = "0", hide_default_value = true)]
    pub peak: u64,
}

/// `ebb job run`
#[derive(Args, Debug)]
pub(crate) struct JobRun {
    /// First part of the directory's name
    #[arg(long, value_name = "LABEL", default_value = "job")]
    pub label: String,
    #[command(flatten)]
    pub hints: Hints,
    /// The command
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// `ebb job begin`
#[derive(Args, Debug)]
pub(crate) struct JobBegin {
    /// First part of the directory's name
    #[arg(long, value_name = "LABEL", default_value = "job")]
    pub label: String,
    /// The job ends after S seconds, unless `ebb job hold` extends it
    #[arg(long, value_name = "S", default_value_t = 3600)]
    pub hold: u64,
    #[command(flatten)]
    pub hints: Hints,
}

/// `ebb job hold`
#[derive(Args, Debug)]
pub(crate) struct JobHold {
    /// Number or name of the job in `ebb job list`, or its label
    pub job: String,
    /// The job ends S seconds from now, unless it is held for longer
    #[arg(long, value_name = "S", default_value_t = 3600)]
    pub hold: u64,
}

/// `ebb job end`
#[derive(Args, Debug)]
pub(crate) struct JobEnd {
    /// Numbers or names of jobs in `ebb job list`, or their labels
    #[arg(required = true, value_name = "JOB")]
    pub jobs: Vec<String>,
}

/// A job.
#[derive(Args, Debug)]
pub(crate) struct OneJob {
    /// Number or name of the job in `ebb job list`, or its label
    pub job: String,
}

/// `ebb job keep`
#[derive(Args, Debug)]
pub(crate) struct JobKeep {
    /// Path in the file system (ebb:/path or /path) of a file or directory in a job
    pub source: String,
    /// New path outside of jobs, or a directory to copy into
    pub target: String,
}

/// `ebb mount`
#[derive(Args, Debug)]
pub(crate) struct Mount {
    /// Where to mount; SOURCE is HOST:PORT[,…] of metadata servers, or a local cluster's directory
    #[arg(num_args = 1..=2, required = true, value_name = "[SOURCE] DIR")]
    pub target: Vec<String>,
    /// Stay in the foreground
    #[arg(long, short)]
    pub foreground: bool,
    /// Have this program serve the mount at DIR from now on; programs on it notice nothing
    #[arg(long, conflicts_with_all = ["foreground", "options", "fd"])]
    pub upgrade: bool,
    /// Serve a descriptor of /dev/fuse that the caller has mounted at DIR, in the foreground. With
    /// that of a file for the journal, a later `ebb mount` goes on where this one ends
    #[arg(long, value_name = "DEVICE[,JOURNAL]", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(3..))]
    pub fd: Vec<i32>,
    /// Mount options, separated by commas: ro, allow_other, local_locks, metrics=IP:PORT,
    /// token_file=FILE, …
    #[arg(short = 'o', value_name = "OPTIONS", value_delimiter = ',')]
    pub options: Vec<String>,
    /// SOURCE, if it was given.
    #[arg(skip)]
    pub source: Option<String>,
}

/// `ebb umount`
#[derive(Args, Debug)]
pub(crate) struct Umount {
    /// Mount point
    pub target: PathBuf,
    /// Detach the mount even if it is busy
    #[arg(long, short)]
    pub lazy: bool,
}

/// `ebb cp`
#[derive(Args, Debug)]
pub(crate) struct Cp {
    /// Copy directories with their contents
    #[arg(short, long)]
    pub recursive: bool,
    /// Files that are copied at the same time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// Sources, then the target
    #[arg(num_args = 2.., required = true, value_names = ["SOURCE", "TARGET"])]
    pub paths: Vec<String>,
}

/// `ebb ls`
#[derive(Args, Debug)]
pub(crate) struct Ls {
    /// Show modes, owners, sizes and times
    #[arg(short, long)]
    pub long: bool,
    /// Directory or file
    #[arg(default_value = "/")]
    pub path: String,
}

/// Commands on several paths.
#[derive(Args, Debug)]
pub(crate) struct Paths {
    /// Paths in the file system (ebb:/path or /path)
    #[arg(required = true)]
    pub paths: Vec<String>,
}

/// Commands on one path.
#[derive(Args, Debug)]
pub(crate) struct OnePath {
    /// Path in the file system
    pub path: String,
}

/// `ebb mkdir`
#[derive(Args, Debug)]
pub(crate) struct Mkdir {
    /// Create missing parents; no error if the directory exists
    #[arg(short, long)]
    pub parents: bool,
    /// Directories
    #[arg(required = true)]
    pub paths: Vec<String>,
}

/// `ebb mv`
#[derive(Args, Debug)]
pub(crate) struct Mv {
    /// Old path
    pub source: String,
    /// New path, or a directory to move into
    pub target: String,
}

/// `ebb rm`
#[derive(Args, Debug)]
pub(crate) struct Rm {
    /// Remove directories with their contents
    #[arg(short, long)]
    pub recursive: bool,
    /// No error if a path doesn't exist
    #[arg(short, long)]
    pub force: bool,
    /// Paths
    #[arg(required = true)]
    pub paths: Vec<String>,
}

/// `ebb flush`
#[derive(Args, Debug)]
pub(crate) struct FlushArgs {
    /// Only files below this path
    #[arg(default_value = "/")]
    pub path: String,
    /// Return when all data that is dirty now is in S3
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up when S3 has taken nothing for so many seconds
    #[arg(long, default_value_t = 75, value_name = "SECONDS")]
    pub patience: u64,
}

/// `ebb bench`
#[derive(Args, Debug)]
pub(crate) struct Bench {
    /// Arguments of `ebb-bench`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub args: Vec<OsString>,
}

/// `ebb serve`
#[derive(Args, Debug)]
pub(crate) struct Serve {
    /// Which server
    #[command(subcommand)]
    pub what: ServeWhat,
}

/// A server.
#[derive(Subcommand, Debug)]
pub(crate) enum ServeWhat {
    /// The embedded S3 server
    S3(ConfigFile),
    /// A metadata server
    Meta(ConfigFile),
    /// A data node
    Data(ConfigFile),
    /// An S3 gateway
    Gateway(ConfigFile),
    /// The controller of a local cluster
    Controller {
        /// The cluster's directory
        directory: PathBuf,
    },
}

/// A server's configuration.
#[derive(Args, Debug)]
pub(crate) struct ConfigFile {
    /// TOML file
    #[arg(long)]
    pub config: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}
