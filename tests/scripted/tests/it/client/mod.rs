//! Tests of the client library. `cluster.rs` starts their cluster. `client/tests` has a few more,
//! on real threads, sockets and devices.

mod advice;
mod ahead;
mod append;
mod cluster;
mod crowds;
mod full_queue;
mod handles;
mod hogs;
mod inline_data;
mod jobs;
mod leases;
mod library;
mod locks;
mod lost_node;
mod lost_replies;
mod many;
mod many_leases;
mod model;
mod node_hogs;
mod objects;
mod open_leases;
mod outages;
mod pocket;
mod proxy;
mod queued;
mod refresh;
mod relay;
mod reopen;
mod shards;
mod slow_holders;
mod stopping_leader;
mod takeover;
mod team;
mod tokens;
mod xattrs;
