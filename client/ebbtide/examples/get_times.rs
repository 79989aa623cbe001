//! Prints the median time of a `get` in microseconds: `get_times PATH COUNT`. It is the Rust side
//! of `tests/e2e/python_times.py`.

use ebbtide::{Config, blocking::Client};
use std::time::Instant;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, path, count] = &arguments[..] else { return Err("get_times PATH COUNT".into()) };
    let client = Client::connect(Config::from_env()?)?;
    let mut times = Vec::new();
    for _ in 0..count.parse::<usize>()?.max(1) {
        let begun = Instant::now();
        drop(client.get(path)?);
        times.push(begun.elapsed());
    }
    times.sort();
    println!("{}", times[times.len() / 2].as_secs_f64() * 1e6);
    Ok(client.close()?)
}
