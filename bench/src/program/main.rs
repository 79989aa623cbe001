//! The program `ebb-bench`, which `ebb bench` runs. `args.rs` parses the command line.
//! `commands.rs` turns it into a plan, calls the library, and prints the outcome; `crowd.rs`,
//! `engines.rs` and `history.rs` do the same for their commands.

mod args;
mod commands;
mod crowd;
mod engines;
mod history;

use args::{Cli, What};
use clap::Parser;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    let mut cli = Cli::parse();
    cli.target = cli.target.clear_empty_values();
    let command = Box::pin(commands::bench(&cli));
    ebb_cli::exit::report_result(match cli.what {
        // This command handles signals itself, because it must remove its files.
        What::Crowd(_) => ebb_cli::runtime::block_on(command),
        _ => ebb_cli::runtime::block_on(ebb_cli::signals::close_sessions_on_signal(command)),
    })
}
