//! The command line.

use clap::{Args, Parser, Subcommand};
use ebb_bench::chunk::Operation;
use ebb_bench::crowd::Work;
use ebb_bench::engines::{Engine, Job};
use ebb_cli::target::{GlobalOptions, version};
use ebb_values::{parse_bytes, parse_seconds};
use std::path::PathBuf;

/// Benchmark a running cluster, and compare it with other programs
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
    /// Random reads and writes in one large file
    Chunk(Chunk),
    /// File workloads on a mount, and on a plain directory
    Mount(Mount),
    /// Time to an LLM's first answer: from a mount, and from a copy from S3
    Model(Model),
    /// Creates, stats, listings, renames and unlinks by many clients of the metadata servers
    Meta(Meta),
    /// Whole files through the client library
    Files(Files),
    /// Thousands of clients that stay idle, read one model, or read a shuffled data set
    Crowd(Crowd),
    /// GETs of cached objects from the gateway and other S3 servers
    Gateway(Gateway),
    /// A sort by worker processes, which exchange their data in a job
    Sort(Sort),
    /// Chunk reads from one core, and the same from minimal servers on other I/O engines
    Engines(Engines),
    /// Run a minimal server of `engines`
    #[command(hide = true)]
    EngineServer(EngineServer),
    /// A test, not a measurement: record the calls of concurrent clients, and check that they are
    /// linearizable
    History(History),
    /// Run `chunk --baseline`, and then `mount`
    All(Mount),
}

/// `ebb bench chunk`
#[derive(Args, Debug)]
pub(crate) struct Chunk {
    /// Request sizes to measure, comma-separated
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_values = ["4KiB", "64KiB", "1MiB"], value_parser = parse_bytes)]
    pub size: Vec<u64>,
    /// Numbers of concurrent requests to measure, comma-separated
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 16])]
    pub depth: Vec<u32>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 5, value_parser = parse_seconds)]
    pub seconds: u64,
    /// Size of the test file (/.ebb-bench, removed afterwards)
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Operations to measure: read, write (durable on the data node), write+fsync (metadata
    /// committed too), read-dram (from the nodes' memory); default: the first three
    #[arg(long, value_name = "OPERATION", value_delimiter = ',')]
    pub only: Vec<Operation>,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Compare with fio (run in --dir), iperf3 (on loopback) and, for read-dram, redis-server
    #[arg(long)]
    pub baseline: bool,
    /// Send requests to all cores of the data nodes; default: to one core
    #[arg(long)]
    pub all_cores: bool,
    /// Compare with the local cluster in this directory, such as one with another version or other
    /// settings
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
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Size of the file for the large-file tests
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Number of files for the small-file tests
    #[arg(long, value_name = "N", default_value_t = 5000)]
    pub files: u32,
    /// Duration of the random-read test, in seconds
    #[arg(long, value_name = "S", default_value_t = 3, value_parser = parse_seconds)]
    pub seconds: u64,
}

/// `ebb bench model`
#[derive(Args, Debug)]
pub(crate) struct Model {
    /// Directory on a mount with a language model (.safetensors files); the benchmark evicts it
    /// from the cache
    #[arg(value_name = "DIR")]
    pub model: PathBuf,
    /// S3 URL of the same directory, which s5cmd copies; `ebb env --bucket` prints the environment
    /// variables that s5cmd needs
    #[arg(value_name = "s3://BUCKET/PREFIX")]
    pub url: String,
    /// Python interpreter that has torch, transformers and safetensors installed
    #[arg(long, value_name = "PROGRAM", default_value = "python3")]
    pub python: PathBuf,
    /// Numbers of model servers to start at the same time, comma-separated
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 8], value_parser = clap::value_parser!(u32).range(1..=64))]
    pub servers: Vec<u32>,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// `ebb bench sort`
#[derive(Args, Debug)]
pub(crate) struct Sort {
    /// Number of worker processes in each of the sort's two stages
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=128))]
    pub workers: u64,
    /// Bytes to sort, 1MiB or more; rounded up to a power of two
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub size: u64,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Compare with a sort that exchanges its data through redis-server
    #[arg(long)]
    pub baseline: bool,
    /// Compare with a sort that exchanges its data through this bucket, below .ebb/; uses the AWS_*
    /// environment variables (see `ebb env --bucket`)
    #[arg(long, value_name = "s3://BUCKET[/PREFIX]")]
    pub bucket: Option<String>,
}

/// `ebb bench meta`
#[derive(Args, Debug)]
pub(crate) struct Meta {
    /// Number of clients, each with a session, a connection and a directory of its own
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub clients: u32,
    /// Number of files that each client creates
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub files: u32,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// First add this many files, to measure in a large namespace. Use a new cluster: the files
    /// stay, and have no objects in the bucket
    #[arg(long, value_name = "FILES", default_value_t = 0)]
    pub known: u64,
    /// Also fill one directory with this many entries, and list it
    #[arg(long, value_name = "ENTRIES", default_value_t = 0)]
    pub entries: u32,
    /// Compare with Redis, and with the local file system that holds the cluster's directory
    #[arg(long)]
    pub baseline: bool,
}

/// `ebb bench files`
#[derive(Args, Debug)]
pub(crate) struct Files {
    /// File sizes to measure, comma-separated
    #[arg(long, value_name = "BYTES", value_delimiter = ',', default_values = ["1KiB", "1MiB", "16MiB"], value_parser = parse_bytes)]
    pub size: Vec<u64>,
    /// Numbers of clients to measure, comma-separated; each client has its own session and
    /// directory
    #[arg(long, value_name = "N", value_delimiter = ',', default_values_t = [1u32, 16], value_parser = clap::value_parser!(u32).range(1..=256))]
    pub clients: Vec<u32>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 3, value_parser = parse_seconds)]
    pub seconds: u64,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Compare with SET and GET on a Redis server
    #[arg(long)]
    pub baseline: bool,
    /// Compare with PUT and GET in this bucket, below .ebb/; uses the AWS_* environment variables
    /// (see `ebb env --bucket`)
    #[arg(long, value_name = "s3://BUCKET[/PREFIX]")]
    pub bucket: Option<String>,
}

/// `ebb bench crowd`
#[derive(Args, Debug)]
pub(crate) struct Crowd {
    /// Number of clients, each with its own session, leases and connections
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub clients: u32,
    /// What the clients do before they are idle. The files are in /.ebb-bench-crowd-*, and are
    /// removed afterwards
    #[arg(long, value_enum, default_value_t = Work::Model)]
    pub work: Work,
    /// Number of processes for the clients; default: one for each 1,000 clients, and at least two
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub processes: Option<u32>,
    /// Number of clients in each process that connect or read at the same time
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    pub at_once: u32,
    /// Size of the model (default: 8MiB), or of each file of the data set (default: 4000)
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    pub size: Option<u64>,
    /// Number of files in the data set; each directory has 100
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub files: u32,
    /// Number of files that a client reads with one get_many
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub batch: u32,
    /// How often the clients together read the whole data set
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub epochs: u32,
    /// Pause after the work, in seconds, in which the clients give up their leases
    #[arg(long, value_name = "S", default_value_t = 7, value_parser = parse_seconds)]
    pub settle: u64,
    /// How long the idle clients are measured after that pause, in seconds; 0 skips both
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = parse_seconds)]
    pub seconds: u64,
    /// Then keep the clients until you press Enter, for example to stop a server meanwhile
    #[arg(long)]
    pub hold: bool,
}

/// `ebb bench gateway`
#[derive(Args, Debug)]
pub(crate) struct Gateway {
    /// Workloads to measure, comma-separated: object size and number of connections
    #[arg(long, value_name = "BYTES:N", value_delimiter = ',', default_values = ["4KiB:1", "4KiB:32", "1MiB:32", "64MiB:8"], value_parser = parse_job)]
    pub job: Vec<Job>,
    /// Compare with these S3 servers, using the credentials in the AWS_* environment variables
    #[arg(long, value_name = "http://HOST:PORT", value_delimiter = ',', requires = "bucket")]
    pub beside: Vec<String>,
    /// Bucket to use on the servers given with --beside
    #[arg(long, value_name = "s3://BUCKET[/PREFIX]")]
    pub bucket: Option<String>,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 3, value_parser = |text: &str| ebb_cli::target::parse_interval_s(text, 600))]
    pub seconds: u64,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
}

/// `ebb bench engines`
#[derive(Args, Debug)]
pub(crate) struct Engines {
    /// Workloads to measure, comma-separated: request size (up to 1 MiB) and number of concurrent
    /// requests
    #[arg(long, value_name = "BYTES:N", value_delimiter = ',', default_values = ["1MiB:16", "4KiB:32"], value_parser = parse_job)]
    pub job: Vec<Job>,
    /// Number of connections over which the requests are spread
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub connections: u32,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "S", default_value_t = 5, value_parser = parse_seconds)]
    pub seconds: u64,
    /// Size of each of the two test files (/.ebb-bench-engines, and one in --dir; removed
    /// afterwards)
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_bytes)]
    pub file: u64,
    /// Number of runs; the median is reported
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    pub runs: u32,
    /// Skip the extra measurements in which the minimal servers compute no checksums
    #[arg(long)]
    pub checksums_only: bool,
}

/// `ebb bench history`
#[derive(Args, Debug)]
pub(crate) struct History {
    /// How long the clients run, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = parse_seconds)]
    pub seconds: u64,
    /// Number of clients that use the client library, each with its own session
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub clients: u32,
    /// Number of hedging clients, which also send a request to the next metadata server if the
    /// first is slow to reply
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub hedging: u32,
    /// Number of read-only clients for each metadata server, leader or not
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub readers: u32,
    /// Metadata servers that the hedging and read-only clients connect to, comma-separated;
    /// default: the cluster's
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub voters: Vec<String>,
    /// Number of directory trees that the clients work in; each is checked separately
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub trees: u32,
    /// Number of different file names that the clients use in each directory
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub names: u16,
    /// Seed of the clients' random choices (their timing still varies); default: random
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Save the recorded calls to this file, as JSON lines; it is created empty when the clients
    /// start
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Only check the calls in this file, saved earlier with --out; needs no cluster
    #[arg(long, value_name = "FILE")]
    pub check: Option<PathBuf>,
    /// Maximum number of search states for each directory tree; at the limit, the check's result is
    /// unknown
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
