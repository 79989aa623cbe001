//! The measurements of `ebb bench`, on a real cluster.
//!
//! All figures are medians or totals of real requests over real sockets. Two are different:
//! [`index`] simulates its device, and [`recovery`] needs no cluster. Each baseline is measured in
//! the same run, in turns with ours, because absolute times differ between machines. Speed is
//! measured here only: no test depends on it.

pub mod baseline;
pub mod chunk;
pub mod engines;
pub mod files;
mod fill;
pub mod gateway;
pub mod history;
pub mod index;
pub mod journal;
pub mod memory;
pub mod meta;
pub mod model;
pub mod mount;
pub mod recovery;
pub mod report;
pub mod sort;
mod tar;
pub mod token;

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
    /// The store of [`index`] or [`recovery`] refused an operation that it should accept.
    #[error("the store refused: {0}")]
    Store(String),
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
