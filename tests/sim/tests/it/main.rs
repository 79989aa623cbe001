//! The tests that run on simulated time.

mod os;
mod s3;
