//! A cluster at work: with a bucket that others use, an S3 that refuses or holds requests, inode
//! eviction, and nodes that come and go. `tests/e2e` has what needs a kernel, the command line or
//! a real S3 server.
//!
//! 1. [`rig::run`] starts S3, and the test puts objects there and sets a rule for the requests.
//! 2. The test starts the cluster, and works by path with a [`client::Client`].
//! 3. It checks the bucket, the requests that S3 has got, and the status.
//! 4. At the end the rig does what `ebb fsck` does.

mod buckets;
mod buffer_scale;
mod client;
mod costs;
mod evictions;
mod flushes;
mod foreign_trees;
mod growth;
mod guest;
mod half_full;
mod half_working;
mod hostile_stores;
mod kept;
mod local_cache;
mod mounts;
mod nodes;
mod order;
mod other_servers;
mod outside;
mod parking;
mod prefetch;
mod progress;
mod restarts;
mod rig;
mod shards;
mod slow_uploads;
mod stores;
mod stuck;
mod transfers;
mod whole_files;
