//! Power cuts of a real node. The node is a process of its own under load. Its device file is on a
//! disk that loses unsynced writes, and the process is killed with -9 at the same moment. Every
//! acked write must survive (I1). The seed chooses the load and the lost blocks; the exact moments
//! depend on the machine. Each test runs on both backends of the reactor.

use crate::common::client::*;
use crate::common::forgetful::{Counts, ForgetfulDisk};
use crate::common::*;
use ebb_dataplane_protocol::data::DataRequestContext;
use ebb_dataplane_protocol::io::IoSetting;
use ebb_dataplane_protocol::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const FILE_BYTES: u64 = 64 << 20;
const WRITERS: u64 = 6;
/// The places of each writer's writes: chunk, offset, bytes. Some fit into a journal record, some
/// are packed, some have chunks of their own; some are aligned to blocks, some are not.
const SLOTS: [(u32, u32, usize); 12] = [
    (0, 0, 100),
    (0, 100, 4_000),
    (0, 8_192, 4_096),
    (0, 12_288, 4_096),
    (0, 20_001, 9_999),
    (0, 65_536, 65_536),
    (0, 200_000, 300_000),
    (1, 0, 1 << 20),
    (2, 5, 17),
    (2, 4_096, 8_192),
    (2, 500_000, 100_000),
    (3, 1, (1 << 20) - 1),
];

/// A write that was sent but not acked yet.
#[derive(Clone, Copy)]
struct Pending {
    slot: usize,
    seed: u64,
    context: DataRequestContext,
}

/// A client with a file of its own, and its acked writes.
struct Writer {
    file: File,
    rng: SmallRng,
    sequence: Arc<AtomicU64>,
    /// The seed of the last acked write of each slot.
    acked: [Option<u64>; SLOTS.len()],
    pending: Option<Pending>,
}

impl Writer {
    fn new(n: u64, seed: u64) -> Self {
        Self {
            file: File::new(100 + n),
            rng: SmallRng::seed_from_u64(seed ^ (n << 32)),
            sequence: Arc::new(1.into()),
            acked: [None; SLOTS.len()],
            pending: None,
        }
    }

    async fn connect(&self, world: &World, port: u16) -> Client {
        let session = self.file.inode.0;
        let client = Client {
            sequence: Arc::clone(&self.sequence),
            ..Client::new(world, port, session).await
        };
        assert_eq!(client.present(&self.file).await, ReplyStatus::Ok);
        client
    }

    /// Compares all acked data. Sends a pending write again, as a client does.
    async fn check(&mut self, client: &Client) -> Result<(), String> {
        for (slot, acked) in self.acked.iter().enumerate() {
            let Some(seed) = acked.filter(|_| self.pending.is_none_or(|p| p.slot != slot)) else {
                continue;
            };
            let (chunk, offset, bytes) = SLOTS[slot];
            let got = client.read(&self.file, chunk, offset, bytes as u32).await;
            if got != pattern(seed, bytes) {
                return Err(format!(
                    "{}: acked bytes of {:?} are lost",
                    self.file.inode, SLOTS[slot]
                ));
            }
        }
        if self.pending.is_some() {
            self.write(client).await.ok_or("the node went away")?;
        }
        Ok(())
    }

    /// Sends the pending write, or a new one, until it is acked. `None` if the connection ends
    /// first.
    async fn write(&mut self, client: &Client) -> Option<()> {
        let new = || Pending {
            slot: self.rng.random_range(0..SLOTS.len()),
            seed: self.rng.random(),
            context: client.context(&self.file, client.next_sequence()),
        };
        let Pending { slot, seed, context } = *self.pending.get_or_insert_with(new);
        let (chunk, offset, bytes) = SLOTS[slot];
        let data = pattern(seed, bytes);
        loop {
            let answer = client.ask_write(&self.file, chunk, offset, &data, context).await?;
            match answer.header.status {
                ReplyStatus::Ok => break,
                ReplyStatus::Busy | ReplyStatus::NoLease => {
                    tokio::time::sleep(Duration::from_millis(5)).await
                }
                // The disk's power was cut a moment before the process was killed.
                _ => return None,
            }
        }
        (self.acked[slot], self.pending) = (Some(seed), None);
        Some(())
    }
}

/// Cuts the power so often. Returns the acked writes and the disk's counters, or the loss.
async fn power_cuts(
    io: IoSetting,
    power_losses: u32,
    seed: u64,
    lies: bool,
) -> Option<Result<(u64, Counts), String>> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut world = World::new(FILE_BYTES, 1).await;
    world.config.io = io;
    // Makes the device file on the machine's disk, and then moves it.
    world.start().await.shutdown().await;
    let device_file = world.config.dir.join("shard-0.ebb");
    let made = std::fs::read(&device_file).expect("readable");
    let disk = ForgetfulDisk::mount(&world.dir.path().join("forgetful"), &made, seed, lies)?;
    std::fs::remove_file(&device_file).expect("removed");
    std::os::unix::fs::symlink(&disk.path, &device_file).expect("a link");

    let mut writers: Vec<Writer> = (0..WRITERS).map(|n| Writer::new(n, seed)).collect();
    let acked = Arc::new(AtomicU64::new(0));
    for _ in 0..power_losses {
        let node = world.spawn().await;
        let mut load = Vec::new();
        for mut writer in writers.drain(..) {
            let client = writer.connect(&world, node.port()).await;
            if let Err(lost) = writer.check(&client).await {
                return Some(Err(lost));
            }
            let acked = Arc::clone(&acked);
            load.push(tokio::spawn(async move {
                while writer.write(&client).await.is_some() {
                    acked.fetch_add(1, Ordering::Relaxed);
                }
                writer
            }));
        }
        let until = acked.load(Ordering::Relaxed) + rng.random_range(1..200);
        eventually("writes are acked", || acked.load(Ordering::Relaxed) >= until).await;
        disk.cut_power();
        if rng.random() {
            // The next write to the disk is torn.
            eventually("the node misses its disk", || disk.is_missed()).await;
        }
        node.signal(nix::sys::signal::Signal::SIGKILL);
        disk.restore_power().await;
        node.kill9();
        for writer in load {
            writers.push(writer.await.expect("no panic"));
        }
    }
    let node = world.start().await;
    for writer in &mut writers {
        let client = writer.connect(&world, node.port()).await;
        if let Err(lost) = writer.check(&client).await {
            return Some(Err(lost));
        }
    }
    node.shutdown().await;
    let report = ebb_dataplane::verify_checksums(&device_file).expect("a sound device file");
    println!("{report:?}");
    Some(Ok((acked.load(Ordering::Relaxed), disk.counts())))
}

async fn check_that_acked_writes_survive(io: IoSetting) {
    let seed =
        std::env::var("EBB_SEED").map_or_else(|_| rand::random(), |s| s.parse().expect("a seed"));
    let power_losses = std::env::var("EBB_POWER_CUTS").map_or(8, |n| n.parse().expect("a number"));
    println!("EBB_SEED={seed}");
    let Some(outcome) = power_cuts(io, power_losses, seed, false).await else { return };
    let (acked, counts) = outcome.unwrap_or_else(|lost| panic!("{lost}"));
    println!("{acked} acked writes, {counts:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn acked_writes_survive_power_cuts_of_a_real_node() {
    check_that_acked_writes_survive(IoSetting::IoUring).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acked_writes_survive_power_cuts_of_a_node_without_io_uring() {
    check_that_acked_writes_survive(IoSetting::Threads).await;
}

/// Proves that the tests above find lost writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_lies_about_its_syncs_is_found_out() {
    for io in [IoSetting::IoUring, IoSetting::Threads] {
        // The node may also refuse to start, which makes the test task panic.
        let run = tokio::spawn(power_cuts(io, 4, 7, true)).await;
        assert!(!matches!(run, Ok(Some(Ok(_)))), "nothing was lost with {io:?}: {run:?}");
    }
}
