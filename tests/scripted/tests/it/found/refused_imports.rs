//! New files are evicted while a LIST of their directory is on its way, so the state machine
//! refuses its import (R200). The leader must ask again (R206). Found by reading the code.

use super::slow_s3::start_without_room;
use crate::common::SECOND;
use ebb_bucket::Operation;
use ebb_client::{FileOwner, FileSystem, InodeId};
use ebb_sim::cluster::SimCluster;
use ebb_sim::s3::FaultKind;
use tokio::time::{sleep, timeout};

const DELAY: FaultKind = FaultKind::Delay { ms: 5_000 };

/// Delays the pages of listings and comparisons, but not the LIST of a lookup.
fn slow_down_pages(cluster: &SimCluster) {
    cluster.s3().choose_faults_with(|request| {
        let is_lookup = request.query.get("max-keys").is_some_and(|count| count == "1");
        (request.operation == Operation::List && !is_lookup).then_some(DELAY)
    });
}

/// Runs `call` while files are written whose paths begin with `prefix`.
async fn while_writing<T>(fs: &FileSystem, prefix: &str, call: impl Future<Output = T>) -> T {
    let write_files = async {
        for number in 0..i32::MAX {
            let (path, owner) = (format!("{prefix}{number}"), FileOwner::default());
            fs.write_file(path.as_bytes(), b"x", 0o644, owner).await.expect("written");
            sleep(SECOND / 10).await;
        }
    };
    tokio::select! {
        result = timeout(60 * SECOND, call) => result.expect("the call ends"),
        () = write_files => unreachable!(),
    }
}

async fn first_name_after(fs: &FileSystem, dir: InodeId, after: &[u8]) -> String {
    let (page, _) = fs.readdir_with_partial_attrs(dir, after, 10).await.expect("listed");
    page.first().map_or(String::new(), |entry| String::from_utf8_lossy(&entry.name).into_owned())
}

/// S3 lists `part/` after all files `part-N`, so the leader asks for it separately.
#[test]
fn a_listing_skips_no_subdirectory_whose_import_was_refused() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        cluster.s3().put("d/e/part/0", "old".into());
        for number in 0..1_100 {
            cluster.s3().put(&format!("d/e/part-{number:04}"), "old".into());
        }
        let dir = fs.resolve(b"/d/e").await.expect("found").inode;
        cluster.s3().choose_faults_with(|request| (request.key == "d/e/part/").then_some(DELAY));
        assert_eq!(while_writing(&fs, "/d/e/z", first_name_after(&fs, dir, b"")).await, "part");
    });
}

#[test]
fn a_first_listing_ends_while_new_files_are_evicted() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        cluster.s3().put("d/e/a", "old".into());
        let dir = fs.resolve(b"/d/e").await.expect("found").inode;
        slow_down_pages(&cluster);
        assert_eq!(while_writing(&fs, "/d/e/z", first_name_after(&fs, dir, b"")).await, "a");
    });
}

/// The window has reached the directory's end too long ago (R204).
#[test]
fn a_reader_at_the_end_sees_a_new_object_while_new_files_are_evicted() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        let dir = fs.resolve(b"/d/sub").await.expect("found").inode;
        fs.list(dir).await.expect("listed");
        sleep(10 * SECOND).await;
        slow_down_pages(&cluster);
        cluster.s3().put("d/sub/theirs", "new".into());
        let name = while_writing(&fs, "/d/sub/a", first_name_after(&fs, dir, b"m")).await;
        assert_eq!(name, "theirs");
    });
}

/// The window has only subdirectories, so it stays, and only a comparison adds names to it.
#[test]
fn a_comparison_adds_a_new_name_while_new_files_are_evicted() {
    ebb_sim::test(|| async {
        let (cluster, fs) = start_without_room().await;
        for number in 0..1_100 {
            cluster.s3().put(&format!("d/e/m{number:04}/0"), "old".into());
        }
        let dir = fs.resolve(b"/d/e").await.expect("found").inode;
        assert_eq!(first_name_after(&fs, dir, b"").await, "m0000");
        slow_down_pages(&cluster);
        cluster.s3().put("d/e/a/0", "new".into());
        let poll = async {
            while first_name_after(&fs, dir, b"").await != "a" {
                sleep(SECOND).await;
            }
        };
        while_writing(&fs, "/d/e/z", poll).await;
    });
}
