//! Tests of the client library against real servers. They are one binary, because each binary takes
//! half a minute to build.

mod advice;
mod ahead;
mod append;
mod common;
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
mod objects;
mod open_leases;
mod outages;
mod pocket;
mod queued;
mod refresh;
mod relay;
mod reopen;
mod shards;
mod slow_holders;
mod stopping_leader;
mod takeover;
mod tokens;
mod xattrs;
