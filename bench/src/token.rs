//! `ebb bench token`: what the checks of a token cost. Two clients of one cluster, one with a token
//! and one with the cluster's key, make the same calls in short turns. Neither has a cache.

use crate::BenchError;
use crate::report::{Bar, Limit, columns, median, number};
use ebb_client::{FileSystem, InodeId, OpenFlags, Owner};
use serde::Serialize;
use std::time::{Duration, Instant};

/// One kind of call: medians of all turns.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// "look-up", "mkdir + rmdir" or "read 4 KiB".
    pub call: &'static str,
    /// Calls in flight.
    pub depth: u64,
    /// Calls per second with the token, and with the key.
    pub per_s: [f64; 2],
    /// The median of the turns' ratios, token by key.
    pub ratio: f64,
    /// The limit of the ratio.
    pub bar: Bar,
}

/// Short, so that both clients meet the same machine.
const TURN: Duration = Duration::from_millis(100);
const CALLS: [&str; 3] = ["look-up", "mkdir + rmdir", "read 4 KiB"];
const BLOCKS: u64 = 4_096;

/// Measures `clients`, the token's and the key's, in the directory `dir`, for `seconds` for each
/// row. The files are removed afterwards.
pub async fn run(
    clients: [&FileSystem; 2],
    dir: &str,
    seconds: u64,
    say: impl Fn(&str),
) -> Result<Vec<Row>, BenchError> {
    let (name, [token, _]) = (format!("ebb-bench-{}", std::process::id()), clients);
    let (path, data) = (format!("{dir}/{name}"), vec![0x5a; BLOCKS as usize * 4096]);
    token.write_file(path.as_bytes(), &data, 0o600, Owner::default()).await?;
    let (dir, mut rows) = (token.resolve(dir.as_bytes()).await?.inode, Vec::new());
    let measure = async {
        for (call, depth) in CALLS.into_iter().flat_map(|call| [(call, 1), (call, 16)]) {
            say(&format!("{call}, depth {depth}"));
            let (begun, mut turns) = (Instant::now(), Vec::new());
            while turns.is_empty() || begun.elapsed().as_secs() < seconds {
                let mut rates = [0.0; 2];
                for side in [turns.len() % 2, 1 - turns.len() % 2] {
                    rates[side] = turn(clients[side], (dir, &name), call, depth).await?;
                }
                turns.push(rates);
            }
            let of = |f: fn(&[f64; 2]) -> f64| median(&Vec::from_iter(turns.iter().map(f)));
            let (per_s, ratio) = ([of(|t| t[0]), of(|t| t[1])], of(|t| t[0] / t[1]));
            let bar = Limit::at_least(0.95).goal().judge(ratio);
            rows.push(Row { call, depth, per_s, ratio, bar });
        }
        Ok::<_, BenchError>(())
    };
    let measured = measure.await;
    token.unlink(dir, name.as_bytes()).await?;
    measured.map(|()| rows)
}

/// Returns calls per second.
async fn turn(
    fs: &FileSystem,
    (dir, file): (InodeId, &str),
    call: &str,
    depth: u64,
) -> Result<f64, BenchError> {
    let inode = fs.lookup(dir, file.as_bytes()).await?.inode;
    let handle = match call == CALLS[2] {
        true => Some(fs.open(inode, OpenFlags::default()).await?.handle),
        false => None,
    };
    let begun = Instant::now();
    let one = async |lane: u64| {
        let (mut count, own) = (0, format!("{file}-{lane}"));
        while begun.elapsed() < TURN {
            if let Some(handle) = handle {
                fs.read(handle, (lane * 251 + count * 7_919) % BLOCKS * 4096, 4096).await?;
            } else if call == CALLS[0] {
                fs.lookup(dir, file.as_bytes()).await?;
            } else {
                fs.mkdir(dir, own.as_bytes(), 0o700, Owner::default()).await?;
                fs.rmdir(dir, own.as_bytes()).await?;
            }
            count += 1;
        }
        Ok::<_, BenchError>(count)
    };
    let counts = futures::future::try_join_all((0..depth).map(one)).await?;
    let per_s = counts.iter().sum::<u64>() as f64 / begun.elapsed().as_secs_f64();
    if let Some(handle) = handle {
        fs.release(handle).await?;
    }
    Ok(per_s)
}

/// The table of all rows.
pub fn table(rows: &[Row]) -> String {
    let line = |Row { call, depth, per_s: [token, key], ratio, bar }: &Row| {
        let figures = [number(*token), number(*key), number(*ratio), bar.to_string()];
        [call.to_string(), depth.to_string()].into_iter().chain(figures).collect()
    };
    let header = ["call", "depth", "token /s", "key /s", "ratio", ""];
    columns(&header, &Vec::from_iter(rows.iter().map(line)))
}
