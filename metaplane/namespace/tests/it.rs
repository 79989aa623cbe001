//! Tests of the state machine. One binary, because each further one takes half a minute to build.

mod added_buckets;
mod attributes;
mod batches;
mod bucket_borders;
mod check;
#[path = "clients/main.rs"]
mod clients;
mod common;
mod defects;
mod delegations;
mod evictions;
#[path = "flush_interleavings/main.rs"]
mod flush_interleavings;
mod ingest;
mod inline_data;
mod job_model;
mod jobs;
mod late;
mod links;
mod locks;
mod members;
mod old_keys;
mod open_leases;
mod pools;
mod posix_model;
mod released_logs;
mod session_list;
mod sessions_and_map;
mod shard_maps;
mod shard_names;
mod shards;
mod shares;
mod staging;
mod versions;
mod volumes;
mod xattrs;
