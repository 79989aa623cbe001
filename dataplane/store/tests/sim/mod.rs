//! The crash simulator: a fake disk, a reference model and a seeded driver. It uses only the
//! store's public interface.

#![allow(unreachable_pub, reason = "a test's own modules")]

pub mod disk;
pub mod driver;
pub mod model;
pub mod oracle;
mod parking;
pub mod workload;
