//! The command line.

use clap::{Args, Parser, Subcommand};
use ebb_bench::chunk::Operation;
use ebb_bench::engines::{Engine, Job};
use ebb_cli::target::{GlobalOptions, parse_bytes, version};
use std::path::PathBuf;

/// Measures a running cluster, in turns with other programs on the same machine
#[derive(Parser, Debug)]
#[command(name = "ebb-bench", bin_name = "ebb bench", version = version(), max_term_width = 100, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub target: GlobalOptions,
    /// What to measure
    #[command(subcommand)]
    pub what: What,
}

/// What to measure.
#[derive(Subcommand, Debug)]
pub(crate) enum What {
    /// Reads and writes of chunks on the running cluster
    Chunk(Chunk),
    /// Whole jobs through a mount point, and on a plain directory
    Mount(Mount),
    /// Time until a model answers: through a mount, and after a copy from S3
    Model(Model),
    /// Creates, stats, listings, renames and unlinks by many clients of the metadata servers
    Meta(Meta),
    /// Whole files through the client library
    Files(Files),
    /// GETs of warm objects from the gateway, and from other S3 servers
    Gateway(Gateway),
    /// A sort by worker processes, which exchange their data in a job
    Sort(Sort),
    /// Chunk reads from one core, and the same from minimal servers on other I/O engines
    Engines(Engines),
    /// Run a minimal server of `engines`
    #[command(hide = true)]
    EngineServer(EngineServer),
    /// A test, not a measurement: records what concurrent clients see, and looks for an order of
    /// their calls that explains it
    History(History),
    /// Run `chunk --baseline`, and then `mount`
    All(Mount),
}

/// `ebb bench chunk`
#[derive(Args, Debug)]
pub(crate) struct Chunk {
    /// Bytes of each request
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_values = ["4KiB", "64KiB", "1MiB"], value_parser = parse_bytes)]
    pub size: Vec<u64>,
    /// Requests in flight
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 16])]
    pub depth: Vec<u32>,
    /// Seconds of each measurement
    #[arg(long, value_name = "S", default_value_t = 5)]
    pub seconds: u64,
    /// Bytes of the test file (/.ebb-bench, removed afterwards)
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Operations: read, write (durable on its node), write+fsync (also committed), read-dram (of
    /// data in the nodes' memory); default: the first three
    #[arg(long, value_name = "OPERATION", value_delimiter = ',')]
    pub only: Vec<Operation>,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Also run fio (in --dir), iperf3 (loopback) and, for read-dram, redis-server, in turns, and
    /// print the ratios
    #[arg(long)]
    pub baseline: bool,
    /// Use all server cores, not one
    #[arg(long)]
    pub all_cores: bool,
    /// Measure another cluster of this machine in turns, for example with another version or
    /// other settings, and print the ratios
    #[arg(long, value_name = "DIR", conflicts_with = "baseline")]
    pub beside: Option<PathBuf>,
}

/// `ebb bench mount`
#[derive(Args, Debug)]
pub(crate) struct Mount {
    /// The mount point, or a directory under it
    #[arg(value_name = "DIR")]
    pub target: PathBuf,
    /// Directory of another file system, for comparison
    #[arg(long, value_name = "DIR")]
    pub plain: Option<PathBuf>,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Bytes of the large file
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Number of small files
    #[arg(long, value_name = "N", default_value_t = 5000)]
    pub files: u32,
    /// Seconds of random reads
    #[arg(long, value_name = "S", default_value_t = 3)]
    pub seconds: u64,
}

/// `ebb bench model`
#[derive(Args, Debug)]
pub(crate) struct Model {
    /// Directory of a language model with .safetensors files, on a mount; it is evicted
    #[arg(value_name = "DIR")]
    pub model: PathBuf,
    /// The same directory in the bucket, for s5cmd; `ebb env --bucket` sets its variables
    #[arg(value_name = "s3://BUCKET/PREFIX")]
    pub url: String,
    /// A Python with torch, transformers and safetensors
    #[arg(long, value_name = "PROGRAM", default_value = "python3")]
    pub python: PathBuf,
    /// Servers that start at once
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 8], value_parser = clap::value_parser!(u32).range(1..=64))]
    pub servers: Vec<u32>,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// `ebb bench sort`
#[derive(Args, Debug)]
pub(crate) struct Sort {
    /// Number of processes. Each one has a part for each other one
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=128))]
    pub workers: u64,
    /// Bytes to sort, 1MiB or more; rounded up to a power of two
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub size: u64,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Also sort through redis-server, in turns
    #[arg(long)]
    pub baseline: bool,
    /// Also sort through this bucket, below .ebb/, with the AWS_* environment (`ebb env --bucket`)
    #[arg(long, value_name = "s3://BUCKET[/PREFIX]")]
    pub bucket: Option<String>,
}

/// `ebb bench meta`
#[derive(Args, Debug)]
pub(crate) struct Meta {
    /// Number of clients, each with a session, a connection and a directory of its own
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub clients: u32,
    /// Files per client
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub files: u32,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// First load this many file names, to measure in a large namespace. Use a new cluster: the
    /// names stay, and have no objects in the bucket
    #[arg(long, value_name = "FILES", default_value_t = 0)]
    pub known: u64,
    /// Also fill one directory with this many entries, and list it
    #[arg(long, value_name = "ENTRIES", default_value_t = 0)]
    pub entries: u32,
    /// Also do the same with system calls in the cluster's directory, and with Redis, in turns
    #[arg(long)]
    pub baseline: bool,
}

/// `ebb bench files`
#[derive(Args, Debug)]
pub(crate) struct Files {
    /// Bytes of each file
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_values = ["1KiB", "1MiB", "16MiB"], value_parser = parse_bytes)]
    pub size: Vec<u64>,
    /// Number of clients, each with a session and a directory of its own
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 16], value_parser = clap::value_parser!(u32).range(1..=256))]
    pub clients: Vec<u32>,
    /// Seconds of each measurement
    #[arg(long, value_name = "S", default_value_t = 3)]
    pub seconds: u64,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Also measure a Redis server, in turns
    #[arg(long)]
    pub baseline: bool,
}

/// `ebb bench gateway`
#[derive(Args, Debug)]
pub(crate) struct Gateway {
    /// Bytes of each object, and connections
    #[arg(long, value_name = "BYTES:N", value_delimiter = ',', default_values = ["4KiB:1", "4KiB:32", "1MiB:32", "64MiB:8"], value_parser = parse_job)]
    pub job: Vec<Job>,
    /// Also measure these S3 servers, in turns, with the AWS_* environment
    #[arg(long, value_name = "http://HOST:PORT", value_delimiter = ',', requires = "bucket")]
    pub beside: Vec<String>,
    /// Their bucket
    #[arg(long, value_name = "s3://BUCKET[/PREFIX]")]
    pub bucket: Option<String>,
    /// Seconds of each measurement
    #[arg(long, value_name = "S", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// `ebb bench engines`
#[derive(Args, Debug)]
pub(crate) struct Engines {
    /// Bytes of each request (up to 1 MiB) and requests in flight
    #[arg(long, value_name = "BYTES:N", value_delimiter = ',', default_values = ["1MiB:16", "4KiB:32"], value_parser = parse_job)]
    pub job: Vec<Job>,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub connections: u32,
    /// Seconds of each measurement
    #[arg(long, value_name = "S", default_value_t = 5)]
    pub seconds: u64,
    /// Bytes of each of the two test files (/.ebb-bench-engines, and one in --dir; removed
    /// afterwards)
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Don't measure the minimal servers without checksums
    #[arg(long)]
    pub checksums_only: bool,
}

/// `ebb bench history`
#[derive(Args, Debug)]
pub(crate) struct History {
    /// Seconds that the clients work
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub seconds: u64,
    /// Clients that use the client library, each with a session of its own
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub clients: u32,
    /// Clients that send a request to the next metadata server if the first one doesn't reply soon
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub hedging: u32,
    /// Readers at each metadata server, whether it leads or not
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub readers: u32,
    /// Metadata servers for the hedging clients and readers; default: those of the cluster
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub voters: Vec<String>,
    /// Number of trees; each one is checked separately
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub trees: u32,
    /// Number of names in a directory
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub names: u16,
    /// Seed of the clients' random choices (their timing still varies); default: random
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// File for the history, with a JSON document per line; an empty file is made when the clients
    /// begin
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Only check this recorded history; needs no cluster
    #[arg(long, value_name = "FILE")]
    pub check: Option<PathBuf>,
    /// Search at most this many configurations of a tree
    #[arg(long, value_name = "N", default_value_t = 4_000_000)]
    pub limit: usize,
}

/// `ebb bench engine-server`
#[derive(Args, Debug)]
pub(crate) struct EngineServer {
    /// I/O engine
    #[arg(long)]
    pub engine: Engine,
    /// File to serve
    #[arg(long, value_name = "FILE")]
    pub file: PathBuf,
    /// CPU to run on
    #[arg(long, value_name = "N")]
    pub cpu: usize,
    /// Send zeros instead of checksums
    #[arg(long)]
    pub no_checksums: bool,
}

/// Parses "1MiB:16": bytes of a request, and requests in flight.
fn parse_job(text: &str) -> Result<Job, String> {
    let (size, depth) = text.split_once(':').ok_or("write BYTES:N, as in 1MiB:16")?;
    let size = u32::try_from(parse_bytes(size)?).map_err(|_| "out of range")?;
    let depth = depth.parse().map_err(|_| format!("{depth:?} is not a number"))?;
    Ok(Job { size, depth })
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
