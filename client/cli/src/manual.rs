//! Shell completions and man pages, from the definition of the command line.

use crate::args::Cli;
use clap::CommandFactory;
use ebb_cli::exit::CliError;
use std::io::Write;
use std::path::Path;

/// Runs the command `ebb completions`.
pub(crate) fn print_completions(shell: clap_complete::Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "ebb", &mut script);
    std::io::stdout().write_all(&script).map_err(|e| CliError::from_stdout_error(&e))
}

/// Writes a man page for each command into `dir`, for `scripts/package`.
pub(crate) fn write_man_pages(dir: &Path) -> Result<(), CliError> {
    let write = || {
        clap_mangen::generate_to(Cli::command(), dir)?;
        let helper = clap_mangen::Man::new(crate::mount::helper::MountHelperArgs::command());
        helper.section("8").generate_to(dir).map(drop)
    };
    write().map_err(|e| CliError::at_path(dir, e))
}
