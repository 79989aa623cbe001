//! Brings the bucket up to date: stores dirty files, moves and deletes objects, spills. This takes
//! both the data nodes and S3.

mod anywhere;
pub(crate) mod failures;
pub(crate) mod flusher;
mod group;
mod keys;
mod lanes;
pub(crate) mod overdue;
mod pace;
mod parts;
mod rescue;
mod round;
mod spill;
mod store;
mod uploads;

use crate::base::Base;
use crate::bucket::Objects;
use crate::nodes::Nodes;
use flusher::Flushes;
use std::sync::Arc;

/// The flushes that are running or have failed.
pub(crate) struct Flusher {
    base: Arc<Base>,
    objects: Arc<Objects>,
    nodes: Arc<Nodes>,
    pub(crate) flushes: Flushes,
}

impl std::ops::Deref for Flusher {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Flusher {
    pub(crate) fn new(base: Arc<Base>, objects: Arc<Objects>, nodes: Arc<Nodes>) -> Self {
        Self { base, objects, nodes, flushes: Flushes::new() }
    }
}
