//! The tests that run on simulated time.

mod cluster;
mod gateway;
mod node;
mod oracles;
mod os;
mod s3;
mod seeds;
