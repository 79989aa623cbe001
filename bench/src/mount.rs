//! `ebb bench mount`: whole jobs through a mount point, in turns with the same jobs on a plain
//! directory. The jobs are those of usual programs: write(2), read(2), `tar`, `ls`, `grep`, `rm`.
//!
//! Before each job that reads, the kernel's caches are dropped: for the whole machine if this runs
//! as root, else only the file's own pages by `posix_fadvise`. A note says which. Between jobs the
//! data is flushed to S3 (on the plain side: `syncfs`), so that no job pays for another one's
//! upload. The time of these flushes has its own rows.

use crate::BenchError;
use crate::report::{Bar, Limit, Report, Row, ToReport, median};
use crate::tar;
use hdrhistogram::Histogram;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The mount point, or a directory under it.
    pub dir: PathBuf,
    /// A directory of another file system, for comparison.
    pub plain: Option<PathBuf>,
    /// Number of runs. Results are their medians.
    pub runs: u32,
    /// Bytes of the large file.
    pub file_bytes: u64,
    /// Number of small files.
    pub files: u32,
    /// Seconds of random reads.
    pub seconds: u64,
    /// Drop the whole machine's kernel caches if that is allowed, not only the file's pages.
    pub machine_caches: bool,
}

/// The results of one job: medians of all runs.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    /// The job.
    pub job: String,
    /// Unit of the results: "MB/s", "s", "/s", "µs".
    pub unit: &'static str,
    /// Through the mount.
    pub ours: f64,
    /// On the plain directory.
    pub plain: Option<f64>,
    /// ours / plain.
    pub ratio: Option<f64>,
    /// The limit that ours should reach.
    pub bar: Option<Bar>,
    /// The value of each run through the mount.
    pub ours_runs: Vec<f64>,
    /// The value of each run on the plain directory.
    pub plain_runs: Vec<f64>,
}

/// The result of a measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// Number of runs.
    pub runs: u32,
    /// All jobs.
    pub rows: Vec<Record>,
    /// Notes for the reader.
    pub notes: Vec<String>,
}

/// One measured value. Its name in the output contains the sizes of the plan.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Write,
    WriteSettle,
    Read,
    Random1,
    Random1P50,
    Random32,
    Untar,
    UntarSettle,
    List,
    Grep,
    Remove,
}

impl Job {
    const ALL: [Self; 11] = [
        Self::Write,
        Self::WriteSettle,
        Self::Read,
        Self::Random1,
        Self::Random1P50,
        Self::Random32,
        Self::Untar,
        Self::UntarSettle,
        Self::List,
        Self::Grep,
        Self::Remove,
    ];

    fn name(self, plan: &Plan) -> String {
        let size = match plan.file_bytes {
            b if b.is_multiple_of(1 << 30) => format!("{} GiB", b >> 30),
            b => format!("{} MiB", b >> 20),
        };
        let files = plan.files;
        match self {
            Self::Write => format!("write {size}, fsync"),
            Self::WriteSettle => "  then: flush to S3 | sync".into(),
            Self::Read => format!("read {size}, kernel caches dropped"),
            Self::Random1 => "random 4 KiB reads, 1 thread".into(),
            Self::Random1P50 => "  p50 of them".into(),
            Self::Random32 => "random 4 KiB reads, 32 threads".into(),
            Self::Untar => format!("untar {files} files"),
            Self::UntarSettle => "  then: flush to S3 | sync".into(),
            Self::List => "ls -lR of them, caches dropped".into(),
            Self::Grep => "grep -r of them, caches dropped".into(),
            Self::Remove => "rm -rf of them".into(),
        }
    }

    fn unit(self) -> &'static str {
        match self {
            Self::Write | Self::Read => "MB/s",
            Self::Random1 | Self::Random32 => "/s",
            Self::Random1P50 => "µs",
            _ => "s",
        }
    }

    /// The limit of this job's result. Those of small files apply only from 5,000 files on.
    fn limit(self, plan: &Plan) -> Option<Limit> {
        let whole = plan.files >= 5000;
        match self {
            Self::Write => Some(Limit::at_least(250.0)),
            Self::Read => Some(Limit::at_least(700.0)),
            Self::Random1P50 => Some(Limit::at_most(150.0).goal()),
            Self::Random32 => Some(Limit::at_least(40_000.0).goal()),
            Self::Untar if whole => Some(Limit::at_most(8.0)),
            Self::List if whole => Some(Limit::at_most(0.5).goal()),
            Self::Grep if whole => Some(Limit::at_most(2.0).goal()),
            Self::Remove if whole => Some(Limit::at_most(2.0).goal()),
            _ => None,
        }
    }
}

/// The results of one side.
#[derive(Default)]
struct Results(Vec<(Job, f64)>);

impl Results {
    fn add(&mut self, job: Job, value: f64) {
        self.0.push((job, value));
    }
    fn of(&self, job: Job) -> Vec<f64> {
        self.0.iter().filter(|(j, _)| *j == job).map(|(_, f)| *f).collect()
    }
}

/// A directory that is deleted with this value.
struct Scratch(PathBuf);

impl Scratch {
    fn new(under: &Path) -> Result<Self, BenchError> {
        let dir = under.join(format!("ebb-bench-{}", std::process::id()));
        std::fs::create_dir(&dir).map_err(BenchError::file("create", &dir))?;
        Ok(Self(dir))
    }
    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs the plan; blocking. `settle` flushes the mount to S3, and `progress` gets a line for each
/// step.
pub fn run(
    plan: &Plan,
    settle: impl Fn() -> Result<(), String>,
    progress: impl Fn(&str),
) -> Result<Outcome, BenchError> {
    const MIB: u64 = 1 << 20;
    if plan.runs == 0 || plan.files == 0 || plan.seconds == 0 {
        return Err(BenchError::Plan("runs, files and seconds must be above zero".into()));
    }
    if plan.file_bytes < 16 * MIB || !plan.file_bytes.is_multiple_of(MIB) {
        return Err(BenchError::Plan("--file must be whole MiB, at least 16".into()));
    }
    let archive_dir = Scratch::new(&std::env::temp_dir())?;
    let archive = archive_dir.path("tree.tar");
    let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let bytes = File::create(&archive)
        .and_then(|f| {
            let mut out = std::io::BufWriter::new(f);
            let bytes = tar::write(&mut out, plan.files, uid, gid)?;
            out.flush()?;
            Ok(bytes)
        })
        .map_err(BenchError::file("write", &archive))?;
    let mut notes = vec![
        if drop_caches(plan) {
            "kernel caches dropped by /proc/sys/vm/drop_caches".to_owned()
        } else {
            "not root, so the machine's caches stay: only the large file's pages are dropped (posix_fadvise), and `ls` and `grep` use warm caches"
                .to_owned()
        },
        format!("the {} small files have {:.1} MB in total", plan.files, bytes as f64 / 1e6),
    ];
    let (mut ours, mut plain) = (Results::default(), Results::default());
    let settle_ours = |_: &Path| settle();
    for run in 1..=plan.runs {
        let told = |side: &'static str| {
            let progress = &progress;
            move |what: &str| progress(&format!("run {run}, {side}: {what}"))
        };
        side(plan, &plan.dir, &archive, &settle_ours, &mut ours, &mut notes, told("ours"))?;
        if let Some(dir) = &plan.plain {
            side(plan, dir, &archive, &sync_fs, &mut plain, &mut notes, told("plain"))?;
        }
    }
    let rows = Job::ALL
        .into_iter()
        .filter_map(|job| {
            let (ours_runs, plain_runs) = (ours.of(job), plain.of(job));
            if ours_runs.is_empty() {
                return None;
            }
            let ours = median(&ours_runs);
            let plain = (!plain_runs.is_empty()).then(|| median(&plain_runs));
            let ratio = plain.filter(|p| *p > 0.0).map(|p| ours / p);
            let bar = job.limit(plan).map(|l| l.judge(ours));
            let (job, unit) = (job.name(plan), job.unit());
            Some(Record { job, unit, ours, plain, ratio, bar, ours_runs, plain_runs })
        })
        .collect();
    Ok(Outcome { runs: plan.runs, rows, notes })
}

fn sync_fs(dir: &Path) -> Result<(), String> {
    let dir = File::open(dir).map_err(|e| e.to_string())?;
    nix::unistd::syncfs(&dir).map_err(|e| e.to_string())
}

/// Runs all jobs once in `under`.
fn side(
    plan: &Plan,
    under: &Path,
    archive: &Path,
    settle: &impl Fn(&Path) -> Result<(), String>,
    results: &mut Results,
    notes: &mut Vec<String>,
    progress: impl Fn(&str),
) -> Result<(), BenchError> {
    let scratch = Scratch::new(under)?;
    let mut settled = |results: &mut Results, job: Job| {
        let started = Instant::now();
        match settle(under) {
            Ok(()) => results.add(job, started.elapsed().as_secs_f64()),
            Err(e) => {
                let note = format!("the flush failed, so uploads may slow the next job: {e}");
                if !notes.contains(&note) {
                    notes.push(note);
                }
            }
        }
    };
    let big = scratch.path("large");
    progress("write");
    results.add(Job::Write, write_large(&big, plan.file_bytes)?);
    settled(results, Job::WriteSettle);
    progress("read");
    results.add(Job::Read, read_large(&big, plan)?);
    progress("random reads");
    let one = random_reads(&big, plan, 1)?;
    results.add(Job::Random1, one.per_s);
    results.add(Job::Random1P50, one.p50_us);
    results.add(Job::Random32, random_reads(&big, plan, 32)?.per_s);
    std::fs::remove_file(&big).map_err(BenchError::file("remove", &big))?;

    progress("untar");
    let timed = |results: &mut Results, job, program: &'static str, args: &[&Path]| {
        spawn(program, args).map(|s| results.add(job, s))
    };
    let tree = scratch.path("tree");
    timed(results, Job::Untar, "tar", &[Path::new("-xf"), archive, Path::new("-C"), &scratch.0])?;
    settled(results, Job::UntarSettle);
    progress("ls -lR");
    drop_caches(plan);
    timed(results, Job::List, "ls", &[Path::new("-lR"), &tree])?;
    progress("grep -r");
    drop_caches(plan);
    let needle = ["-rF", "-e", "no such words anywhere"].map(Path::new);
    timed(results, Job::Grep, "grep", &[needle[0], needle[1], needle[2], &tree])?;
    progress("rm -rf");
    timed(results, Job::Remove, "rm", &[Path::new("-rf"), &tree])?;
    drop(scratch);
    // The deleted objects are flushed too, before the other side's turn.
    let _ = settle(under);
    Ok(())
}

/// Runs a program and returns its time in seconds. `grep` exits with 1 if it finds nothing.
fn spawn(program: &'static str, args: &[&Path]) -> Result<f64, BenchError> {
    let failed = |why: String| BenchError::Program { program, why };
    let started = Instant::now();
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output()
        .map_err(|e| failed(e.to_string()))?;
    let seconds = started.elapsed().as_secs_f64();
    match output.status.code() {
        Some(0) => Ok(seconds),
        Some(1) if program == "grep" => Ok(seconds),
        _ => {
            let said = String::from_utf8_lossy(&output.stderr);
            let last = said.lines().last().unwrap_or("");
            Err(failed(format!("{}: {last}", output.status)))
        }
    }
}

/// Writes and fsyncs a file. Returns MB/s.
fn write_large(path: &Path, bytes: u64) -> Result<f64, BenchError> {
    let block = crate::measure::pattern();
    let mut file = File::create(path).map_err(BenchError::file("create", path))?;
    let started = Instant::now();
    let mut write = || -> std::io::Result<()> {
        for _ in 0..bytes / block.len() as u64 {
            file.write_all(&block)?;
        }
        file.sync_all()
    };
    write().map_err(BenchError::file("write", path))?;
    Ok(bytes as f64 / started.elapsed().as_secs_f64() / 1e6)
}

/// Drops the caches and reads the whole file. Returns MB/s.
fn read_large(path: &Path, plan: &Plan) -> Result<f64, BenchError> {
    let mut file = File::open(path).map_err(BenchError::file("open", path))?;
    drop_pages(&file, path, plan)?;
    let mut buffer = vec![0; 1 << 20];
    let expected = crate::measure::pattern();
    let started = Instant::now();
    let mut total = 0u64;
    loop {
        let n = file.read(&mut buffer).map_err(BenchError::file("read", path))?;
        if n == 0 {
            break;
        }
        // One byte of each read is compared: enough to notice zeros or another file.
        let at = (total % expected.len() as u64) as usize;
        if buffer[0] != expected[at] {
            return Err(BenchError::Plan(format!(
                "{}: byte {total} is not what was written",
                path.display()
            )));
        }
        total += n as u64;
    }
    let rate = total as f64 / started.elapsed().as_secs_f64() / 1e6;
    let bytes = plan.file_bytes;
    if total != bytes {
        return Err(BenchError::Plan(format!(
            "{}: {total} of {bytes} bytes were read",
            path.display()
        )));
    }
    Ok(rate)
}

struct Random {
    per_s: f64,
    p50_us: f64,
}

/// Reads 4 KiB at a time, at offsets that never repeat, so no page is in the kernel's cache.
fn random_reads(path: &Path, plan: &Plan, threads: u64) -> Result<Random, BenchError> {
    const SIZE: u64 = 4096;
    let slots = plan.file_bytes / SIZE;
    let per_thread = slots / threads;
    let file = OpenOptions::new().read(true).open(path).map_err(BenchError::file("open", path))?;
    drop_pages(&file, path, plan)?;
    // Without this the kernel reads ahead pages that aren't needed.
    let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
    let limit = Duration::from_secs(plan.seconds);
    let started = Instant::now();
    let parts: Vec<std::io::Result<Histogram<u64>>> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|thread| {
                let file = &file;
                scope.spawn(move || {
                    let mut times = histogram();
                    let mut buffer = [0u8; SIZE as usize];
                    // A step without a common divisor with the number of slots visits each slot
                    // once.
                    let step = coprime(per_thread);
                    let mut at = 0;
                    for _ in 0..per_thread {
                        if started.elapsed() >= limit {
                            break;
                        }
                        at = (at + step) % per_thread;
                        let t = Instant::now();
                        file.read_exact_at(&mut buffer, (thread * per_thread + at) * SIZE)?;
                        times.saturating_record(t.elapsed().as_nanos() as u64);
                    }
                    Ok(times)
                })
            })
            .collect();
        workers
            .into_iter()
            .map(|w| {
                w.join().unwrap_or_else(|_| Err(std::io::Error::other("a thread ended abruptly")))
            })
            .collect()
    });
    let seconds = started.elapsed().as_secs_f64();
    let mut times = histogram();
    for part in parts {
        let part = part.map_err(BenchError::file("read", path))?;
        times.add(&part).map_err(|e| BenchError::Worker(e.to_string()))?;
    }
    Ok(Random {
        per_s: times.len() as f64 / seconds,
        p50_us: times.value_at_quantile(0.5) as f64 / 1000.0,
    })
}

fn histogram() -> Histogram<u64> {
    // From 100 ns to 100 s, with two significant digits.
    Histogram::new_with_bounds(100, 100_000_000_000, 2).expect("constant bounds are valid")
}

/// A step of about 0.618 n that has no common divisor with n.
fn coprime(n: u64) -> u64 {
    let gcd = |mut a: u64, mut b: u64| {
        while b > 0 {
            (a, b) = (b, a % b);
        }
        a
    };
    let first = (n as f64 * 0.618) as u64 | 1;
    (first..).find(|s| gcd(*s, n) == 1).unwrap_or(1)
}

/// Drops a file's pages, and all other caches of the kernel if that is allowed.
fn drop_pages(file: &File, path: &Path, plan: &Plan) -> Result<(), BenchError> {
    // The kernel doesn't drop dirty pages. After a sync there are none.
    file.sync_all().map_err(BenchError::file("sync", path))?;
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    drop_caches(plan);
    Ok(())
}

/// Drops page cache, dentries and inodes of the whole machine. `false`: not allowed.
fn drop_caches(plan: &Plan) -> bool {
    plan.machine_caches && std::fs::write("/proc/sys/vm/drop_caches", "3").is_ok()
}

impl ToReport for Outcome {
    fn to_report(&self) -> Report {
        let row = |r: &Record| {
            Row::default()
                .text("through the mount", &r.job)
                .text("unit", r.unit)
                .number("ours", r.ours)
                .number("plain", r.plain)
                .number("ours/plain", r.ratio)
                .runs("runs: ours", &r.ours_runs)
                .runs("runs: plain", &r.plain_runs)
                .limit("limit", r.bar.as_ref())
        };
        let rows = self.rows.iter().map(row).collect();
        Report { title: None, rows, notes: self.notes.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_offsets_visit_every_slot_once() {
        for n in [1, 2, 7, 32, 8192, 262_144 / 32] {
            let step = coprime(n);
            let mut seen = vec![false; n as usize];
            let mut at = 0;
            for _ in 0..n {
                at = (at + step) % n;
                assert!(!std::mem::replace(&mut seen[at as usize], true), "{n}");
            }
        }
    }

    #[test]
    fn every_job_runs_on_a_plain_directory_and_leaves_nothing() {
        let dir = std::env::temp_dir().join(format!("ebb-bench-test-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("made");
        let plan = Plan {
            dir: dir.clone(),
            plain: None,
            runs: 1,
            file_bytes: 16 << 20,
            files: 120,
            seconds: 1,
            machine_caches: false,
        };
        let outcome = run(&plan, || Ok(()), |_| {}).expect("runs");
        assert_eq!(outcome.rows.len(), Job::ALL.len());
        assert!(outcome.rows.iter().all(|r| r.ours_runs.len() == 1));
        assert_eq!(std::fs::read_dir(&dir).expect("there").count(), 0);
        std::fs::remove_dir(&dir).expect("empty");
    }
}
