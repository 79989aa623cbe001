//! Sorts numbers with several worker processes, which exchange their data in a job.
//!
//! ```console
//! $ ebb up --detach
//! $ cargo run --release -p ebbtide --example sort
//! ```
//!
//! Each worker makes numbers, and puts those that belong to another worker into that worker's
//! directory. Then it waits for its own parts, and sorts them. The result stays at `/sorted`, and
//! all parts go with the job.

use ebbtide::{Client, Config, JobHints};
use std::process::Command;
use std::time::{Duration, Instant};

const WORKERS: u64 = 4;
const NUMBERS: u64 = 250_000;
const TIMEOUT: Duration = Duration::from_secs(60);

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::connect(Config::from_env()?).await?;
    match std::env::args().collect::<Vec<_>>().as_slice() {
        [_, dir, worker] => work(&client, dir, worker.parse()?).await?,
        _ => drive(&client).await?,
    }
    Ok(client.close().await?)
}

async fn drive(client: &Client) -> Result<()> {
    if client.stat("sorted").await.is_ok() {
        return Err("there is a /sorted already: move it away first".into());
    }
    let begun = Instant::now();
    let job = client.begin_job("sort", JobHints::default()).await?;
    let program = std::env::current_exe()?;
    let mut workers = Vec::new();
    for n in 0..WORKERS {
        workers.push(Command::new(&program).args([job.dir(), &n.to_string()]).spawn()?);
    }
    for mut worker in workers {
        if !worker.wait()?.success() {
            return Err("a worker failed".into());
        }
    }
    let bytes = job.keep(&format!("{}/sorted", job.dir()), "sorted").await?;
    job.end().await?;
    println!("{WORKERS} workers sorted {bytes} bytes in {:.2} s", begun.elapsed().as_secs_f64());
    Ok(())
}

async fn work(client: &Client, dir: &str, own: u64) -> Result<()> {
    let mut parts = vec![Vec::new(); WORKERS as usize];
    for n in 0..NUMBERS {
        // Spreads the numbers evenly (Knuth's multiplicative hash).
        let number = (own * NUMBERS + n).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let to = (u128::from(number) * u128::from(WORKERS)) >> 64;
        parts[to as usize].extend_from_slice(&number.to_be_bytes());
    }
    for (to, part) in parts.into_iter().enumerate() {
        client.put(&format!("{dir}/{to}/{own}"), part).await?;
    }
    let mut mine = Vec::new();
    for from in 0..WORKERS {
        let part = format!("{dir}/{own}/{from}");
        client.wait_for(&part, TIMEOUT).await?;
        mine.extend(client.get(&part).await?.chunks(8).map(<[u8]>::to_vec));
    }
    mine.sort_unstable();
    client.put(&format!("{dir}/sorted/{own}"), mine.concat()).await?;
    Ok(())
}
