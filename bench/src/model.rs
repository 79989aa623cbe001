//! `ebb bench model`: the time until a real model answers, through a mount and after a copy from
//! S3.
//!
//! The servers are Python processes that have imported PyTorch already (`model_server.py`). A time
//! is that of the last one to answer. Each answer must be the one that the copy gives.

use crate::BenchError;
use crate::report::{Bar, Limit, Report, Row, ToReport, median};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::Serialize;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

const SERVER: &str = include_str!("model_server.py");
/// The ways to load a model. `cat` only reads the weights.
const LOADERS: [&str; 3] = ["cat", "load_file", "from_pretrained"];

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The model's directory on a mount.
    pub dir: PathBuf,
    /// The same directory in the bucket: `s3://BUCKET/PREFIX`.
    pub url: String,
    /// A directory on a local disk, for the copy.
    pub scratch: PathBuf,
    /// A Python with `torch`, `transformers` and `safetensors`.
    pub python: PathBuf,
    /// Numbers of servers that start at once.
    pub servers: Vec<u32>,
    /// Number of runs. Results are their medians.
    pub runs: u32,
}

/// Seconds until all servers have answered, with one loader.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// `cat`, `load_file` or `from_pretrained`.
    pub loader: &'static str,
    /// Servers that start at once.
    pub servers: u32,
    /// One `s5cmd cp` for all servers, and then loading the copy.
    pub copy: f64,
    /// Through the mount, while only S3 has the model.
    pub cold: f64,
    /// Through the mount, while the data nodes have the model.
    pub warm: f64,
    /// Through the mount, while the kernel's page cache has the model.
    pub cached: f64,
    /// `cold` and `warm`, each divided by its ideal: the time of `cat` in the same state, plus
    /// `cached`.
    pub ratios: Option<[(f64, Bar); 2]>,
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn python_failed() -> BenchError {
    let why = "it has ended: it needs torch, transformers and safetensors, and a language model";
    BenchError::Program { program: "Python", why: why.into() }
}

/// Has all servers load the model. Returns the seconds, and their answer.
fn load(servers: &mut [Server], loader: &str, dir: &Path) -> Result<(f64, String), BenchError> {
    let began = Instant::now();
    for Server(child) in servers.iter_mut() {
        let line = serde_json::json!([loader, dir.to_string_lossy()]);
        writeln!(child.stdin.as_mut().ok_or_else(python_failed)?, "{line}")
            .map_err(|_| python_failed())?;
    }
    let mut answers = Vec::new();
    for Server(child) in servers {
        let mut lines = BufReader::new(child.stdout.as_mut().ok_or_else(python_failed)?).lines();
        answers.push(lines.next().and_then(Result::ok).ok_or_else(python_failed)?);
    }
    answers.dedup();
    Ok((began.elapsed().as_secs_f64(), answers.join(" or ")))
}

/// Copies the model with s5cmd, and returns the seconds.
fn copy(plan: &Plan) -> Result<f64, BenchError> {
    let _ = std::fs::remove_dir_all(&plan.scratch);
    let (from, began) = (format!("{}/*", plan.url.trim_end_matches('/')), Instant::now());
    let mut command = Command::new("s5cmd");
    let out = command.args(["cp", &from]).arg(plan.scratch.join("")).output();
    let out = out.map_err(BenchError::program("s5cmd", "start"))?;
    let why = String::from_utf8_lossy(&out.stderr).trim().to_owned();
    let seconds = began.elapsed().as_secs_f64();
    out.status.success().then_some(seconds).ok_or(BenchError::Program { program: "s5cmd", why })
}

/// Writes the files of a directory to their disk, and drops the kernel's pages of them.
fn drop_pages(dir: &Path) -> Result<(), BenchError> {
    for entry in std::fs::read_dir(dir).map_err(BenchError::file("list", dir))?.flatten() {
        let file =
            std::fs::File::open(entry.path()).map_err(BenchError::file("open", entry.path()))?;
        let _ = file.sync_data();
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
    Ok(())
}

/// Measures. `evict` drops the model from the nodes. `progress` gets each step.
pub fn run(
    plan: &Plan,
    evict: impl Fn() -> Result<(), BenchError>,
    progress: impl Fn(&str),
) -> Result<Vec<Record>, BenchError> {
    let measured = plan.servers.iter().map(|count| run_with(plan, *count, &evict, &progress));
    let rows = measured.collect::<Result<Vec<_>, _>>();
    let _ = std::fs::remove_dir_all(&plan.scratch);
    Ok(rows?.concat())
}

fn run_with(
    plan: &Plan,
    count: u32,
    evict: impl Fn() -> Result<(), BenchError>,
    progress: impl Fn(&str),
) -> Result<Vec<Record>, BenchError> {
    progress(&format!("starting servers: {count}"));
    let threads =
        std::thread::available_parallelism().map_or(1, usize::from).div_ceil(count as usize);
    let start = |_| {
        let mut command = Command::new(&plan.python);
        command.args(["-c", SERVER]).env("OMP_NUM_THREADS", threads.to_string());
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        child.map(Server).map_err(BenchError::program("Python", "start"))
    };
    let servers = &mut (0..count).map(start).collect::<Result<Vec<_>, _>>()?;
    copy(plan)?;
    // The first load also imports modules.
    let first = |loader| load(servers, loader, &plan.scratch).map(|(_, answer)| answer);
    let right = LOADERS.map(first).into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut times =
        [[const { Vec::new() }; 4], [const { Vec::new() }; 4], [const { Vec::new() }; 4]];
    for run in 1..=plan.runs {
        progress(&format!("run {run} of {}", plan.runs));
        for ((loader, right), [copied, cold, warm, cached]) in
            LOADERS.iter().zip(&right).zip(&mut times)
        {
            let mut timed = |dir: &Path| {
                let (seconds, answer) = load(servers, loader, dir)?;
                load(servers, "unload", dir)?;
                let why = format!(
                    "{loader} of {} gives {answer}, and of the copy {right}",
                    dir.display()
                );
                (answer == *right)
                    .then_some(seconds)
                    .ok_or(BenchError::Program { program: "Python", why })
            };
            copied.push(copy(plan)? + timed(&plan.scratch)?);
            drop_pages(&plan.scratch)?;
            drop_pages(&plan.dir)?;
            evict()?;
            cold.push(timed(&plan.dir)?);
            drop_pages(&plan.dir)?;
            warm.push(timed(&plan.dir)?);
            cached.push(timed(&plan.dir)?);
        }
    }
    let medians = times.map(|times| times.map(|runs| median(&runs)));
    let [_, cat_cold, cat_warm, _] = medians[0];
    let row = |(loader, [copy, cold, warm, cached]): (&'static str, [f64; 4])| {
        let ratios = [cold / (cat_cold + cached), warm / (cat_warm + cached)];
        let ratios = ratios.map(|ratio| (ratio, Limit::at_most(1.1).goal().judge(ratio)));
        Record {
            loader,
            servers: count,
            copy,
            cold,
            warm,
            cached,
            ratios: (loader != LOADERS[0]).then_some(ratios),
        }
    };
    Ok(LOADERS.into_iter().zip(medians).map(row).collect())
}

impl ToReport for Vec<Record> {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            let cold = r.ratios.as_ref().map(|[cold, _]| cold);
            let warm = r.ratios.as_ref().map(|[_, warm]| warm);
            Row::default()
                .text("loader", r.loader)
                .count("servers", r.servers)
                .number("s5cmd cp, load", r.copy)
                .number("cold", r.cold)
                .number("warm nodes", r.warm)
                .number("page cache", r.cached)
                .number("cold ratio", cold.map(|(ratio, _)| *ratio))
                .limit("limit", cold.map(|(_, bar)| bar))
                .number("warm ratio", warm.map(|(ratio, _)| *ratio))
                .limit("limit", warm.map(|(_, bar)| bar))
        };
        let note = "a ratio is the time, divided by that of `cat` plus that from the page cache";
        let rows = self.iter().map(row).collect();
        Report { title: Some("seconds".into()), rows, notes: vec![note.into()] }
    }
}
