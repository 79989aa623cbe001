//! `get_times PATH COUNT THREADS` prints the median time of a `get` in microseconds, and the gets
//! per second of all threads. It is the Rust side of `tests/e2e/python_times.py`.

use ebbtide::{Config, blocking::Client};
use std::time::Instant;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, path, count, threads] = &arguments[..] else {
        return Err("get_times PATH COUNT THREADS".into());
    };
    let (count, threads) = (count.parse::<usize>()?.max(1), threads.parse::<usize>()?.max(1));
    let client = Client::connect(Config::from_env()?)?;
    let one = |_| {
        let begun = Instant::now();
        client.get(path).map(|_| begun.elapsed())
    };
    let begun = Instant::now();
    let mut times = std::thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| (0..count).map(one).collect::<Vec<_>>());
        let all: Vec<_> = (0..threads).map(spawn).collect();
        all.into_iter().flat_map(|t| t.join().expect("no panic")).collect::<Result<Vec<_>, _>>()
    })?;
    let rate = times.len() as f64 / begun.elapsed().as_secs_f64();
    times.sort();
    println!("{} {rate}", times[times.len() / 2].as_secs_f64() * 1e6);
    Ok(client.close()?)
}
