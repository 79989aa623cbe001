//! Tests of the metadata server and of the calls to it, with single requests. Each test starts and
//! stops its servers itself, with settings of its own (`common.rs`).

mod bucket;
mod checked;
#[path = "../../../../../metaplane/tests/it/common/client.rs"]
#[allow(unreachable_pub, reason = "shared by test binaries")]
mod client;
mod common;
mod data;
mod data_nodes;
mod faults;
mod finding_voters;
mod names;
mod new_leader;
mod outside;
mod owner;
mod pings;
mod renames;
mod shards;
mod sizing;
mod truncates;
mod under_writes;
mod voters;
mod xattrs;
