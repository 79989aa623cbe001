//! An added bucket whose server lies, or whose writer passes no quota (R259).

use super::buckets::{add, start_with_second_store};
use super::client::errno;
use super::rig::{Rig, only_if, plan, run};
use crate::common::SECOND;
use ebb_bucket::Operation;
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_sim::s3::{FaultKind, Object};
use std::cell::Cell;
use std::ops::Range;
use tokio::time::sleep;

fn listing(content: &str) -> FaultKind {
    let body = format!("<ListBucketResult>{content}</ListBucketResult>");
    FaultKind::Pretend { etag: String::new(), body }
}

#[test]
fn an_object_of_64_pib_fails_only_the_listing_of_its_directory() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        second.store.put("d/huge", "x".into());
        second.store.put("other/file", "x".into());
        second.store.choose_faults_with(|request| {
            let size = 64_u64 << 50;
            let huge =
                format!("<Contents><Key>d/huge</Key><Size>{size}</Size><ETag>e</ETag></Contents>");
            let is_page = request.query.get("max-keys").is_some_and(|count| count == "1000");
            only_if(is_page && request.key == "d/", listing(&huge))
        });
        add(rig).await;
        let (client, top) = (rig.library().await, &second.directory);
        assert_eq!(errno(client.try_names(&format!("{top}/d")).await), libc::EIO);
        client.expect(&format!("{top}/other/file"), "x").await;
    });
}

async fn create_volume(rig: &Rig, path: &str, names: u64) {
    let (path, limits) = (path.to_owned(), QuotaLimits { names, bytes: 1 << 30 });
    rig.admin(AdminCall::Change(UserTableChange::CreateVolume { path, owner: None, limits })).await;
}

/// The leader lists 32 directories at once, so it may import 3,200 names beyond a limit.
fn import_endless_directories(names: u64, inodes_wanted: Range<u64>) {
    run(async move |rig| {
        let mut plan = plan();
        plan.limits.inodes_max = 1_000;
        let second = start_with_second_store(rig, plan).await;
        add(rig).await;
        // Each directory has more. After 200 pages the server gives up, so that the test ends.
        let pages = Cell::new(0);
        second.store.choose_faults_with(move |request| {
            let is_page = request.operation == Operation::List
                && request.query.contains_key("delimiter")
                && !request.key.starts_with(".ebb")
                && pages.replace(pages.get() + 1) < 200;
            let key = &request.key;
            let count = if key.is_empty() { 150 } else { 100 };
            let prefix =
                |n| format!("<CommonPrefixes><Prefix>{key}{n:03}/</Prefix></CommonPrefixes>");
            only_if(is_page, listing(&String::from_iter((0..count).map(prefix))))
        });
        create_volume(rig, &second.directory, names).await;
        sleep(30 * SECOND).await;
        let inodes = rig.status().await.inodes;
        assert!(inodes_wanted.contains(&inodes), "{inodes} inodes");

        let client = rig.library().await;
        let unlisted = client.try_names(&format!("{}/000", second.directory)).await;
        assert_eq!(errno(unlisted), libc::EDQUOT);
        client.write("first", "the first bucket is served").await;
    });
}

#[test]
fn an_added_bucket_with_endless_directories_stops_at_the_quota() {
    import_endless_directories(1_000, 1_000..5_000);
}

#[test]
fn an_added_bucket_with_endless_directories_stops_without_a_quota() {
    import_endless_directories(u64::MAX, 10_000..14_000);
}

/// The bucket has ten times its quota of objects with this mode. A client lists them all, and gets
/// `last_errno` for the last directory.
fn list_objects_beyond_the_quota(mode: u32, last_errno: i32) {
    run(async move |rig| {
        let mut plan = plan();
        plan.limits.inodes_max = 200;
        let second = start_with_second_store(rig, plan).await;
        for key in (0..600).map(|n| format!("{}/{n}", n / 50)) {
            second.store.put(&key, "x".into());
            let metadata = [("file-permissions".to_owned(), format!("{mode:o}"))].into();
            let object = second.store.get(&key).expect("the object");
            second.store.put_object(&key, Object { metadata, ..object });
        }
        rig.put("other/file", "x");
        add(rig).await;
        create_volume(rig, &second.directory, 60).await;
        sleep(5 * SECOND).await;
        let (client, mut errnos) = (rig.library().await, Vec::new());
        for dir in 0..12 {
            let inode = client.stat(&format!("{}/{dir}", second.directory)).await.inode;
            errnos.push(errno(Box::pin(client.fs.list(inode)).await));
        }
        sleep(5 * SECOND).await;
        let inodes = rig.status().await.inodes;
        assert!(inodes <= 250, "{inodes} inodes, after {errnos:?}");
        assert_eq!(errnos[11], last_errno, "{errnos:?}");
        assert_eq!(client.names("other").await, ["file"]);
    });
}

#[test]
fn an_added_buckets_files_beyond_the_quota_are_shown_and_evicted() {
    list_objects_beyond_the_quota(libc::S_IFREG | 0o644, 0);
}

#[test]
fn an_added_buckets_links_beyond_the_quota_stop_at_the_limit_of_inodes() {
    list_objects_beyond_the_quota(libc::S_IFLNK | 0o777, libc::EDQUOT);
}

/// Names that are too long get no inode, but a record each.
#[test]
fn an_added_bucket_with_endless_invalid_names_stops() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan()).await;
        for n in 0..11_000 {
            second.store.put(&format!("d/{n:0256}"), "".into());
        }
        add(rig).await;
        let names = rig.library().await.try_names(&format!("{}/d", second.directory)).await;
        assert_eq!(errno(names), libc::EDQUOT);
    });
}
