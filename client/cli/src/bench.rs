//! `ebb bench`: starts `ebb-bench`. The benchmarks are a separate program, because most users don't
//! need them.

use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;

const BENCH_EXECUTABLE: &str = "ebb-bench";

/// The command-line arguments of `ebb bench`.
#[derive(Args, Debug)]
pub(crate) struct BenchArgs {
    /// Arguments of `ebb-bench`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub args: Vec<OsString>,
}

/// Replaces this process by `ebb-bench`. Returns only if that fails.
pub(crate) fn exec_bench_program(cli: &GlobalOptions, args: &BenchArgs) -> Result<(), CliError> {
    let sibling = std::env::current_exe().ok().map(|ebb| ebb.with_file_name(BENCH_EXECUTABLE));
    let program = sibling.filter(|path| path.exists()).unwrap_or_else(|| BENCH_EXECUTABLE.into());
    let mut command = Command::new(&program);
    command.args(&args.args);
    if let Some(dir) = &cli.dir {
        command.env("EBB_DIR", dir);
    }
    if let Some(cluster) = &cli.cluster {
        command.env("EBB_CLUSTER", cluster);
    }
    if let Some(file) = &cli.key_file {
        command.env("EBB_KEY_FILE", file);
    }
    if let Some(file) = &cli.token_file {
        command.env("EBB_TOKEN_FILE", file);
    }
    if cli.json {
        command.arg("--json");
    }
    let error = command.exec();
    Err(match error.kind() {
        ErrorKind::NotFound => CliError::new(
            "ebb-bench is not installed: build it in Ebbtide's sources with `cargo build --release -p ebb-bench`, \
             and put it beside ebb or into a directory of PATH",
        ),
        _ => CliError::new(format!("cannot run {}: {error}", program.display())),
    })
}
