//! The program `ebb`: all commands and all servers of Ebbtide.
//!
//! `ebb ls /data`, for example, takes these steps:
//!
//! 1. [`main`] parses the command line. `args.rs` lists the commands, and `help.rs` puts them under
//!    headings.
//! 2. [`execute`] sets up the umask, the log and the handling of signals. It turns local paths
//!    into those of the cluster (`files/paths.rs`).
//! 3. [`dispatch`] calls the command's function, `files::commands::ls_command`. That function gets
//!    the global options and its own arguments, which are defined beside it.
//! 4. The function finds the cluster with [`ebb_cli::find`], and prints with [`ebb_cli::output`].
//! 5. An error becomes one line that says what to do, and an exit code ([`ebb_cli::exit`]).
//!
//! Each folder imports only the folders before it in this list: `base` (the library `ebb_cli`),
//! `files`, `users`, `jobs`, `mount`, `cluster`, `restore`, `observe`, `page`, `serve`.

mod args;
mod bench;
mod cluster;
#[cfg(test)]
mod documented;
mod files;
mod help;
mod jobs;
mod manual;
mod mount;
mod observe;
mod page;
mod restore;
mod serve;
mod users;

use args::{Cli, Command};
use clap::{FromArgMatches, Parser};
use ebb_cli::exit::{self, CliError};
use ebb_cli::log;
use ebb_cli::target::GlobalOptions;
use files::paths::{Route, resolve_local_paths};
use jobs::commands::JobCommand;
use std::sync::Mutex;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    if ebb_fuse::MountProcessRole::of_current_process() == ebb_fuse::MountProcessRole::Supervisor {
        return mount::server::supervise_mount();
    }
    let cli = if mount::helper::is_invoked_as_mount_helper() {
        mount::helper::translate_to_ebb_mount_args()
            .map(|line| line.map(|line| Cli::parse_from(line).normalize_global_options()))
    } else {
        let parsed = Cli::from_arg_matches(&help::clap_command_with_headings().get_matches());
        Ok(Some(parsed.unwrap_or_else(|error| error.exit()).normalize_global_options()))
    };
    exit::report_result(cli.and_then(|cli| cli.map_or(Ok(()), execute)))
}

/// Prepares the process for a command, and runs that command.
fn execute(mut cli: Cli) -> Result<(), CliError> {
    // Most commands create files that only their owner can read. The exceptions keep the user's
    // umask: `ebb cp`, like cp, and the commands that may run a command of the user.
    let keeps_umask = match &cli.command {
        Command::Cp(_) | Command::Job(_) | Command::Stats(_) => true,
        Command::Mount(mount) => !mount.run.is_empty(),
        Command::Up(up) => !up.run.is_empty(),
        _ => false,
    };
    if !keeps_umask {
        cluster::permissions::set_private_umask();
    }
    init_logging(&cli);
    let is_cluster_named = cli.target.dir.is_some() || cli.target.cluster.is_some();
    // `ebb up` makes a cluster of its own, and `ebb doctor` reads the servers' files itself. An
    // `ebb down` that is meant for a trial cluster must not stop that of the servers.
    if !matches!(
        cli.command,
        Command::Up(_) | Command::Down(_) | Command::Serve(_) | Command::Doctor(_)
    ) {
        ebb_cli::find::default_to_servers_of_this_machine(&mut cli.target);
    }
    if let Command::Mount(mount) = &cli.command
        && mount.foreground
        && ebb_fuse::MountProcessRole::of_current_process() == ebb_fuse::MountProcessRole::First
    {
        return Err(mount::server::exec_supervisor(&mount.fd));
    }
    let handles_signals = match &cli.command {
        Command::Up(_) | Command::Down(_) | Command::Serve(_) | Command::Mount(_) => true,
        Command::Stats(_) | Command::Top(_) => true,
        Command::Doctor(doctor) => doctor.thorough,
        Command::Job(job) => matches!(job, JobCommand::Run(_)),
        _ => false,
    };
    let command = Box::pin(async {
        let job_paths = match &mut cli.command {
            // Any other local path of `ebb cp` is copied through its mount.
            Command::Cp(cp) => cp.paths.iter_mut().collect(),
            command => command.path_args_mut().1.into_iter().map(|(path, _)| path).collect(),
        };
        jobs::paths::translate_local_job_paths(&cli.target, job_paths).await?;
        let (path_use, paths) = cli.command.path_args_mut();
        let (route, second_meanings) =
            resolve_local_paths(&mut cli.target, is_cluster_named, path_use, paths).await?;
        match &mut cli.command {
            Command::Du(du) => du.paths.extend(second_meanings),
            Command::Flush(flush) => flush.paths.extend(second_meanings),
            _ => {}
        }
        dispatch(&cli.target, &cli.command, route).await
    });
    match handles_signals {
        true => ebb_cli::runtime::block_on(command),
        false => ebb_cli::runtime::block_on(ebb_cli::signals::close_sessions_on_signal(command)),
    }
}

fn init_logging(cli: &Cli) {
    use tracing_subscriber::filter::{LevelFilter, filter_fn};
    use tracing_subscriber::prelude::*;
    // Servers log to their log files; commands log errors only, unless EBB_LOG asks for more. s3s
    // logs every 404 and 412 as an error, but these are normal replies. openraft warns at each
    // heartbeat that a voter doesn't answer; `ebb meta list` shows such voters.
    let default = if matches!(cli.command, Command::Serve(_)) {
        "info,s3s=off,openraft=error"
    } else {
        "error"
    };
    let setting = std::env::var("EBB_LOG").unwrap_or_default();
    let (is_json, setting) = log::parse_json_flag_and_filters(&setting);
    let filter = Some(setting).filter(|filter| !filter.is_empty());
    let filter = filter.and_then(|filter| tracing_subscriber::EnvFilter::try_new(filter).ok());
    let filter = filter.unwrap_or_else(|| tracing_subscriber::EnvFilter::new(default));
    // reqsign's debug lines have the signatures with which Azure reads the source of a copy.
    let filter = filter.add_directive("reqsign=off".parse().expect("a valid directive"));
    let log = match &cli.command {
        Command::Serve(_) => log::LogWriter::with_rotation(),
        Command::Mount(mount) if mount.foreground => log::LogWriter::with_rotation(),
        _ => log::LogWriter::without_rotation(),
    };
    let trail = serve::audit::AuditLayer::new(log.path(), &format!("ebb-{}", std::process::id()));
    let is_audit = filter_fn(|event| serve::audit::is_audit_target(event.target()));
    let lines = tracing_subscriber::fmt::layer().with_writer(Mutex::new(log));
    let lines = match is_json {
        true => lines.json().flatten_event(true).boxed(),
        false => lines.with_ansi(false).boxed(),
    };
    let filter = filter
        .add_directive(format!("{}=off", ebb_rpc::AUDIT_LOG_TARGET).parse().unwrap_or_default());
    let trail = trail.with_filter(is_audit.with_max_level_hint(LevelFilter::INFO));
    tracing_subscriber::registry().with(lines.with_filter(filter)).with(trail).init();
}

async fn dispatch(cli: &GlobalOptions, command: &Command, route: Route) -> Result<(), CliError> {
    match command {
        Command::Up(a) => cluster::up::up_command(cli, a).await,
        Command::Down(a) => cluster::down::down_command(cli, a).await,
        Command::Status(a) => observe::status::status_command(cli, a).await,
        Command::Top(a) => observe::status::top_command(cli, a).await,
        Command::Page(a) => users::page_link::print_web_page_link(cli, a),
        Command::Node(a) => cluster::node::node_command(cli, a).await,
        Command::Meta(a) => cluster::meta::meta_command(cli, a).await,
        Command::Zone(a) => cluster::zone::zone_command(cli, a).await,
        Command::Upgrade(a) => cluster::upgrade::upgrade_command(cli, a).await,
        Command::Scale(a) => cluster::scale::scale_command(cli, a).await,
        Command::Job(a) => jobs::commands::job_command(cli, a).await,
        Command::User(a) => users::user::user_command(cli, a).await,
        Command::Bucket(a) => cluster::buckets::bucket_command(cli, a).await,
        Command::Volume(a) => users::volume::volume_command(cli, a).await,
        Command::Token(a) => users::token::token_command(cli, a).await,
        Command::Usage(a) => users::usage::usage_command(cli, a).await,
        Command::Cache(a) => users::usage::clear_cache_command(cli, a).await,
        Command::Flush(a) => files::flush::flush_command(cli, a, route).await,
        Command::Du(a) => files::du::du_command(cli, a, route).await,
        Command::Restore(a) => Box::pin(restore::restore_command(cli, a)).await,
        Command::Revert(args) => files::revert::revert_command(cli, args).await,
        Command::Evict(a) => files::flush::evict_cache_command(cli, a).await,
        Command::Warm(a) => files::warm::warm_cache_command(cli, a, route).await,
        Command::Fsck(a) => observe::fsck::fsck_command(cli, a).await,
        Command::Env(a) => users::env::env_command(cli, a),
        Command::Login(a) => users::env::login_command(cli, a).await,
        Command::Mount(a) => mount::commands::mount_command(cli, a).await,
        Command::Umount(a) => mount::commands::umount_command(a).await,
        Command::Stats(a) => observe::stats::stats_command(cli, a).await,
        Command::Cp(a) => files::commands::cp_command(cli, a).await,
        Command::Ls(a) => files::commands::ls_command(cli, a).await,
        Command::Cat(a) => files::commands::cat_command(cli, a).await,
        Command::Stat(a) => files::commands::stat_command(cli, a).await,
        Command::Mkdir(a) => files::commands::mkdir_command(cli, a).await,
        Command::Mv(a) => files::commands::mv_command(cli, a).await,
        Command::Rm(a) => files::commands::rm_command(cli, a).await,
        Command::Doctor(a) => observe::doctor::doctor_command(cli, a).await,
        Command::Completions { shell } => manual::print_completions(*shell),
        Command::ManPages { directory } => manual::write_man_pages(directory),
        Command::Bench(a) => bench::exec_bench_program(cli, a),
        Command::Serve(a) => serve::serve_command(a).await,
    }
}
