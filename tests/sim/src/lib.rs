//! Runs a whole cluster in one thread, on simulated time, network, disks and S3. One seed decides
//! everything, and replays its run exactly.

pub mod node;
pub mod os;
pub mod s3;
