//! Faults of the product that the simulator has found, each as a short script. A seed is no
//! regression test, because any change of the code gives it another run.

mod cold_start;
mod comparisons;
mod crossing_renames;
mod expired_token;
mod fences;
mod inline_reads;
mod landed_uploads;
mod lost_nodes;
mod moved_inodes;
mod new_directory;
mod new_volume;
mod old_checksums;
mod refused_imports;
mod removed_dir;
mod replaced_object;
mod restarts;
mod shard_status;
mod silent_reads;
mod slow_probe;
mod slow_s3;
mod voter_removals;
mod voter_zones;
