//! The tests that run on simulated time.

mod cluster;
mod os;
mod s3;
mod seeds;
