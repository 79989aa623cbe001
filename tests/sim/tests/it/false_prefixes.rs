//! Listings that show a prefix with no object below it.

use crate::cluster::connect;
use ebb_bucket::Operation;
use ebb_client::{FileOwner, InodeId};
use ebb_metaplane_protocol::AdminCall;
use ebb_sim::cluster::{ClusterPlan, SimCluster};
use ebb_sim::s3::{FaultScope, S3Faults};
use std::time::Duration;
use tokio::time::sleep;

/// On MinIO, `rm -r` failed with ENOTEMPTY, because a removed file came back as a directory.
#[test]
fn a_file_that_is_deleted_during_a_listing_does_not_become_a_directory() {
    ebb_sim::test(|| async {
        let mut plan = ClusterPlan::default();
        plan.s3_features.lists_deleted_keys_as_prefixes = true;
        let cluster = SimCluster::start(plan).await;
        let (fs, owner) = (connect(&cluster).await, FileOwner::default());
        let dir = fs.mkdir(InodeId::ROOT, b"d", 0o755, owner).await.expect("made").inode;
        let names = Vec::from_iter((0..30).map(|number| number.to_string()));
        for name in &names {
            fs.write_file(format!("/d/{name}").as_bytes(), b"x", 0o644, owner).await.expect("made");
        }
        // A subdirectory with several pages of keys makes the leader list `d` with a delimiter.
        for number in 0..5_000 {
            cluster.s3().put(&format!("d/sub/{number}"), "x".into());
        }
        cluster.admin(AdminCall::Flush { inode: dir, wait: true }).await.expect("flushed");
        cluster.s3().set_faults(S3Faults {
            scope: FaultScope::Only(Operation::List),
            slow_share: 1.0,
            delay_max: Duration::from_millis(900),
            ..S3Faults::default()
        });
        for name in &names {
            fs.readdir(dir, b"", 100).await.expect("listed");
            sleep(Duration::from_millis(500)).await;
            fs.unlink(dir, name.as_bytes()).await.expect("removed");
        }
        let (entries, _) = fs.readdir(dir, b"", 100).await.expect("listed");
        let left = Vec::from_iter(entries.iter().map(|e| e.name.escape_ascii().to_string()));
        assert_eq!(left, ["sub"]);
    });
}
