//! The list of commands. Each command's arguments are defined beside its function.

use crate::cluster::bucket_options::HIDDEN_OPTIONS_HINT;
use crate::files::paths::{Needs, PathUse};
use crate::files::warm::WarmArgs;
use crate::jobs::commands::JobCommand;
use crate::users::volume::VolumeCommand;
use crate::{bench, cluster, files, jobs, mount, observe, restore, serve, users};
use clap::{Parser, Subcommand};
use ebb_cli::target::{GlobalOptions, version};
use std::path::PathBuf;

/// Ebbtide: an elastic file system over S3.
#[derive(Parser, Debug)]
#[command(name = "ebb", version = version(), max_term_width = 100, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub target: GlobalOptions,
    /// What to do
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Returns the parsed command line in normal form. Global options with empty values
    /// (`EBB_DIR=`) become unset, and `ebb mount` may set some.
    pub(crate) fn normalize_global_options(mut self) -> Self {
        self.target = self.target.clear_empty_values();
        if let Command::Mount(mount) = &mut self.command {
            mount.normalize(&mut self.target);
        }
        self
    }
}

/// All commands. `help.rs` has their order and headings in `ebb --help`.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start a cluster on this machine, or take over a running one
    #[command(after_help = format!("{HIDDEN_OPTIONS_HINT}; USERS.md has --trust-users"))]
    Up(Box<cluster::up::UpArgs>),
    /// Flush everything to S3, then stop; refuses to drop dirty data
    Down(cluster::down::DownArgs),
    /// Show whether your data is safe, warnings, nodes and load
    Status(observe::status::StatusArgs),
    /// Show the status, and refresh it each second
    Top(observe::status::TopArgs),
    /// Print a link to the cluster's web page, with a token in it
    Page(users::page_link::WebPageLinkArgs),
    /// List data nodes, or give up one that never comes back
    #[command(subcommand)]
    Node(cluster::node::NodeCommand),
    /// List, add, remove or replace metadata servers
    #[command(subcommand)]
    Meta(cluster::meta::MetaCommand),
    /// List the zones and say which may be lost, or put servers into one
    Zone(cluster::zone::ZoneArgs),
    /// Show who runs which release; hold or finish an upgrade
    Upgrade(cluster::upgrade::UpgradeArgs),
    /// Add, list or remove further buckets
    #[command(subcommand)]
    Bucket(cluster::buckets::BucketCommand),
    /// Set the number of data nodes (0 too), or let the load decide
    Scale(cluster::scale::ScaleArgs),
    /// Run commands with a directory that is removed when they end
    #[command(subcommand)]
    Job(jobs::commands::JobCommand),
    /// Add, list or revoke users
    #[command(subcommand)]
    User(users::user::UserCommand),
    /// Give a directory an owner and a quota, and share it
    #[command(subcommand)]
    Volume(users::volume::VolumeCommand),
    /// Make a token for access to a user's volumes
    #[command(subcommand)]
    Token(users::token::TokenCommand),
    /// Show the bill for storage and cache, by user, volume and job
    Usage(users::usage::UsageBillArgs),
    /// Clear a user's cache
    #[command(subcommand)]
    Cache(users::usage::CacheCommand),
    /// Mount the file system on a directory
    Mount(mount::commands::MountArgs),
    /// Unmount the file system
    Umount(mount::commands::UmountArgs),
    /// Show a mount's calls, requests, cache hits and memory
    Stats(observe::stats::StatsArgs),
    /// Copy files between local paths and ebb:/path
    #[command(override_usage = "ebb cp [OPTIONS] <SOURCE>... <TARGET>")]
    Cp(files::commands::CpArgs),
    /// List a directory
    Ls(files::commands::LsArgs),
    /// Print files
    Cat(files::commands::PathArgs),
    /// Show attributes of files
    Stat(files::commands::PathArgs),
    /// Create directories
    Mkdir(files::commands::MkdirArgs),
    /// Rename a file or directory
    Mv(files::commands::MvArgs),
    /// Remove files or directories
    Rm(files::commands::RmArgs),
    /// Show how much is cached, kept, and not yet in the bucket
    Du(files::du::DuArgs),
    /// Write a subtree's dirty data to S3 now
    Flush(files::flush::FlushArgs),
    /// Bring back files as they were, from a bucket that keeps versions
    Restore(restore::RestoreArgs),
    /// Undo the renames, deletes and attribute changes that S3 refuses
    #[command(
        long_about = "Undoes the renames, deletes and changes of attributes that S3 refuses. It \
                      loses no data, unless you give --drop-data and --yes."
    )]
    Revert(files::revert::RevertArgs),
    /// Drop a subtree's clean data from the cache
    Evict(files::flush::EvictArgs),
    /// Fetch a subtree's data into the nodes, or a mount's local cache
    Warm(WarmArgs),
    /// Check a running cluster's namespace, or a stopped node's devices
    #[command(
        long_about = "Checks the namespace of a running cluster: every inode, name, key, handle and count against the \
        others, and the dirty data on the data nodes against the namespace. --repair repairs what can be derived from \
        other records; it removes no name and no data. --device checks the device files of stopped nodes instead: every \
        structure and every block's checksum. It changes nothing."
    )]
    Fsck(observe::fsck::FsckArgs),
    /// Check this machine, the bucket and the cluster, and give advice
    Doctor(observe::doctor::DoctorArgs),
    /// Print the script with which a shell completes commands
    Completions {
        /// Shell to print the completion script for
        shell: clap_complete::Shell,
    },
    /// Write the man pages
    #[command(hide = true)]
    ManPages {
        /// An existing directory for the man pages
        directory: PathBuf,
    },
    /// Print the variables that S3 tools need: `eval "$(ebb env)"`
    Env(users::env::EnvArgs),
    /// Exchange an OIDC provider's JWT for a token in --token-file
    Login(users::env::LoginArgs),
    /// Run a benchmark (starts `ebb-bench`)
    #[command(disable_help_flag = true)]
    Bench(bench::BenchArgs),
    /// Run one server; `ebb up` does this for a local cluster
    #[command(subcommand)]
    Serve(serve::ServerKind),
}

impl Command {
    /// Returns the command's arguments that are paths in the cluster or in a mount, so that the
    /// caller can rewrite them, and how the command treats them.
    pub(crate) fn path_args_mut(&mut self) -> (PathUse, Vec<(&mut String, Needs)>) {
        use PathUse::{AlsoThroughMount, Assuring, Destructive, Ordinary};
        fn each<'a>(
            paths: impl IntoIterator<Item = &'a mut String>,
            needs: Needs,
        ) -> Vec<(&'a mut String, Needs)> {
            paths.into_iter().map(|path| (path, needs)).collect()
        }
        match self {
            Self::Ls(args) => (Ordinary, each(&mut args.paths, Needs::Target)),
            Self::Cat(args) => (Ordinary, each(&mut args.paths, Needs::Target)),
            Self::Stat(args) => (Ordinary, each(&mut args.paths, Needs::Name)),
            Self::Mkdir(args) => {
                let needs = if args.parents { Needs::Nothing } else { Needs::Parent };
                (Ordinary, each(&mut args.paths, needs))
            }
            Self::Rm(args) => {
                let needs = if args.force { Needs::Nothing } else { Needs::Name };
                (Destructive, each(&mut args.paths, needs))
            }
            Self::Mv(args) => {
                let mut paths = each(&mut args.sources, Needs::Name);
                paths.push((&mut args.target, Needs::Destination));
                (Destructive, paths)
            }
            Self::Restore(args) => {
                let paths = std::iter::once(&mut args.path).chain(&mut args.to);
                (Destructive, each(paths, Needs::Parent))
            }
            Self::Revert(args) => (Destructive, each(&mut args.drop_data, Needs::Target)),
            Self::Volume(VolumeCommand::Create { path, .. }) => {
                (Destructive, vec![(path, Needs::Parent)])
            }
            Self::Volume(VolumeCommand::Remove { path, with_files: true, .. }) => {
                (Destructive, vec![(path, Needs::Name)])
            }
            Self::Volume(command) => (Ordinary, each(command.path_mut(), Needs::Name)),
            Self::Du(args) => (Assuring, each(&mut args.paths, Needs::Target)),
            Self::Flush(args) => (Assuring, each(&mut args.paths, Needs::Target)),
            Self::Evict(args) => (Ordinary, each(&mut args.paths, Needs::Target)),
            Self::Warm(WarmArgs { local: true, .. }) => (Ordinary, Vec::new()),
            Self::Warm(WarmArgs { keep: true, paths, .. }) => (Ordinary, each(paths, Needs::Name)),
            Self::Warm(WarmArgs { no_keep: true, paths, .. }) => {
                (Ordinary, each(paths, Needs::Nothing))
            }
            Self::Warm(args) => (AlsoThroughMount, each(&mut args.paths, Needs::Target)),
            Self::Job(JobCommand::Keep(args)) if args.target.starts_with('.') => {
                (Ordinary, each([&mut args.target], Needs::Parent))
            }
            _ => (Ordinary, Vec::new()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn both_names_of_the_endpoint_are_accepted_everywhere() {
        for command in ["up --bucket s3://b", "doctor --bucket s3://b", "bucket add /b s3://b"] {
            for option in ["--endpoint", "--s3-endpoint"] {
                let line = format!("ebb {command} {option} http://s3");
                assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
            }
        }
    }
}
