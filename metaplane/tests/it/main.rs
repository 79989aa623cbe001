//! Tests the metadata server with real sockets, the embedded S3 server and real data nodes. All
//! tests are one program, because linking each would take long.

mod bucket;
mod checked;
mod common;
mod data;
mod data_nodes;
mod faults;
mod metrics;
mod names;
mod new_leader;
mod outside;
mod owner;
mod renames;
mod shards;
mod sizing;
mod truncates;
mod under_writes;
mod voters;
mod xattrs;

/// The server process of the kill tests, which start this program again. Otherwise does nothing.
#[test]
fn server_process() {
    common::serve_if_asked();
}
