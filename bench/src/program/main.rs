//! The program `ebb-bench`, which `ebb bench` runs. `args.rs` parses the command line.
//! `commands.rs` turns it into a plan, calls the library, and prints the outcome; `engines.rs` and
//! `history.rs` do the same for their two commands.

mod args;
mod commands;
mod engines;
mod history;

use args::Cli;
use clap::Parser;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    let mut cli = Cli::parse();
    cli.target = cli.target.clear_empty_values();
    let command = ebb_cli::signals::close_sessions_on_signal(Box::pin(commands::bench(&cli)));
    ebb_cli::exit::report_result(ebb_cli::runtime::block_on(command))
}
