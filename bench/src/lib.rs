//! The measurements of `ebb bench`, on a real cluster.
//!
//! All results are medians or totals of real requests over real sockets. Each baseline is measured
//! in the same run, alternating with Ebbtide, because absolute times differ between machines. Speed
//! is measured here only: no test depends on it.
//!
//! The path of `ebb bench chunk --baseline` (the other benchmarks have the same steps):
//!
//! 1. `program/args.rs` parses the command line, and `program/commands.rs` makes a [`chunk::Plan`].
//! 2. [`chunk::run`] sends the requests. [`journal`] reads the data nodes' counters, and
//!    [`baseline`] runs `fio`, `iperf3` and Redis in between.
//! 3. `chunk/outcome.rs` takes the medians of all runs, and compares them with their limits. The
//!    result is a [`chunk::Outcome`], which `--json` prints as it is.
//! 4. Without `--json` the outcome becomes a [`report::Report`], which is printed as a table.

pub mod baseline;
pub mod chunk;
pub mod crowd;
pub mod engines;
pub mod files;
pub mod gateway;
pub mod history;
pub mod journal;
mod measure;
pub mod meta;
pub mod model;
pub mod mount;
pub mod report;
pub mod sort;
mod tar;

use ebb_cli::exit::CliError;
use ebb_client::ClientError;
use std::path::PathBuf;

/// Why a measurement failed.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A call of the client library failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A call of the crate `ebbtide` failed.
    #[error(transparent)]
    Library(#[from] ebbtide::Error),
    /// A request to S3 failed.
    #[error(transparent)]
    S3(#[from] ebb_bucket::S3Error),
    /// A server's reply doesn't fit the call.
    #[error(transparent)]
    WrongReply(#[from] ebb_dataplane_protocol::WrongReply),
    /// The options don't fit together.
    #[error("{0}")]
    Plan(String),
    /// A worker thread or task panicked.
    #[error("a worker panicked: {0}")]
    Worker(String),
    /// A file of the measurement can't be used.
    #[error("cannot {what} {path}: {source}")]
    File {
        /// The step, as in "cannot read".
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A program that is measured, or that measures, failed.
    #[error("{program}: {why}")]
    Program {
        /// The program's name.
        program: &'static str,
        /// Its error.
        why: String,
    },
    /// The journal's counters can't be read.
    #[error("cannot find out how many writes shared a journal batch: {0}")]
    Journal(String),
}

impl BenchError {
    pub(crate) fn file(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { what, path, source }
    }

    pub(crate) fn program(
        program: &'static str,
        what: &'static str,
    ) -> impl FnOnce(std::io::Error) -> Self {
        move |e| Self::Program { program, why: format!("cannot {what} it: {e}") }
    }
}

impl From<BenchError> for CliError {
    fn from(e: BenchError) -> Self {
        match e {
            BenchError::Client(e) => e.into(),
            BenchError::Plan(text) => Self::usage(text),
            e => Self::new(e.to_string()),
        }
    }
}
