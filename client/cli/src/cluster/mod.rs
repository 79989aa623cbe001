//! Commands that start, resize and stop a cluster.
//!
//! The path of `ebb up`: `up.rs` makes or loads the configuration in the cluster's directory. For
//! that, `bucket_options.rs` applies the options for the bucket, `ports.rs` chooses free ports, and
//! `local.rs` checks that the data nodes fit on this machine. Then `up.rs` starts the controller,
//! and waits until each placement group has a node. The controller starts each server with the
//! configuration file and the command line that `launch.rs` writes. Without `--detach`,
//! `foreground.rs` then waits for a signal, or runs the user's command. `permissions.rs` closes a
//! server's files to other users. `credentials.rs` compares the shell's keys with the servers'.
//! `node_size.rs` checks a new `--size`, and waits until the nodes have it.
//!
//! While the cluster runs, `scale.rs` sets the number of data nodes, `node.rs` drains or abandons
//! one, and `meta.rs` adds and removes metadata servers. `dump.rs` saves and loads the namespace.
//! `buckets.rs` adds and removes buckets. `down.rs` flushes all data, and stops the cluster.
//! `orderly.rs` does so in the controller, after a signal.
//!
//! If the cluster runs another executable, `ebb up` moves it to this one with `roll.rs`.
//! `upgrade.rs` shows, holds and finishes such an upgrade, for any cluster. `zone.rs` lists and
//! sets zones. `read_only.rs` keeps the cluster version of a read-only cluster while it is down.

pub(crate) mod bucket_options;
pub(crate) mod buckets;
mod credentials;
pub(crate) mod down;
pub(crate) mod dump;
mod foreground;
pub(crate) mod launch;
pub(crate) mod local;
pub(crate) mod meta;
pub(crate) mod node;
mod node_size;
pub(crate) mod orderly;
pub(crate) mod permissions;
pub(crate) mod ports;
mod read_only;
mod roll;
pub(crate) mod scale;
pub(crate) mod up;
pub(crate) mod upgrade;
pub(crate) mod zone;
