//! The only source of randomness of a run, so that its seed replays it. Also keeps a hash of all
//! events, to verify that.

use super::runtime::Seeded;
use crate::sim_disk::DiskRng;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::fmt::{Debug, Formatter};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A shared random generator.
#[derive(Clone)]
pub(super) struct SimRng(Arc<Mutex<(SmallRng, u64)>>);

impl Debug for SimRng {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimRng")
    }
}

impl DiskRng for SimRng {
    fn chance(&self, odds: f64) -> bool {
        SimRng::chance(self, odds)
    }
    fn below(&self, n: u64) -> u64 {
        SimRng::below(self, n)
    }
}

impl SimRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new((SmallRng::seed_from_u64(seed), seed))))
    }
    fn lock(&self) -> MutexGuard<'_, (SmallRng, u64)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
    pub(super) fn chance(&self, odds: f64) -> bool {
        self.lock().0.random_bool(odds.clamp(0.0, 1.0))
    }
    /// A random number below `n`, which must not be 0.
    pub(super) fn below(&self, n: u64) -> u64 {
        self.lock().0.random_range(0..n)
    }
    pub(super) fn between(&self, low: u64, high: u64) -> u64 {
        self.lock().0.random_range(low..=high)
    }
    pub(super) fn pick<T: Clone>(&self, of: &[T]) -> Option<T> {
        if of.is_empty() { None } else { Some(of[self.below(of.len() as u64) as usize].clone()) }
    }

    /// Spawns a task in which openraft has a generator of its own, seeded by this one.
    pub(super) fn spawn<F>(&self, future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let seed = self.lock().0.random();
        tokio::spawn(Seeded::scope(seed, future))
    }

    /// Adds an event to the hash.
    pub(super) fn note(&self, what: u64) {
        let mut held = self.lock();
        held.1 = (held.1.rotate_left(5) ^ what).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
    /// A hash of all events and of the generator's state.
    pub(super) fn trace(&self) -> u64 {
        let mut held = self.lock();
        held.1 ^ held.0.random::<u64>()
    }
}
