//! The tests that run on simulated time.

mod cluster;
mod false_prefixes;
mod gateway;
mod node;
mod oracles;
mod os;
mod s3;
mod seeds;
mod stores;
