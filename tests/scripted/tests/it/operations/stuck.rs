//! Data that can't be uploaded: refused names, the shares of the nodes' space, and the operator's
//! way out (R258).

use super::buckets::{add, start_with_second_store};
use super::client::{Client, errno};
use super::rig::{
    MIB, MINUTE, Rig, only_if, plan, plan_with_flushes_after, random_bytes, run, wait_for,
};
use crate::common::SECOND;
use ebb_bucket::{Operation, StoreKind};
use ebb_client::{ClientConfig, Cluster, FileHandle, FileOwner, FileSystem, InodeId, SetAttr};
use ebb_dataplane_protocol::token::Token;
use ebb_metaplane_protocol::admin::NodeAbandonReport;
use ebb_metaplane_protocol::op::RENAME_EXCHANGE;
use ebb_metaplane_protocol::user_table::{QuotaLimits, UserTableChange};
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_sim::cluster::ClusterPlan;
use ebb_sim::s3::{FaultKind, S3Features};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NODE_MIB: usize = 128;

fn plan_with_small_node() -> ClusterPlan {
    ClusterPlan { node_capacity_bytes: (NODE_MIB * MIB) as u64, ..plan() }
}

/// Adds a user with a volume of the same name.
async fn add_user(rig: &Rig, name: &str) {
    rig.library().await.mkdir(name).await;
    let (is_admin, logins, job_limits) = Default::default();
    let user = UserTableChange::AddUser { name: name.into(), is_admin, logins, job_limits };
    rig.admin(AdminCall::Change(user)).await;
    let (path, owner, limits) = (name.into(), Some(name.into()), QuotaLimits::default());
    rig.admin(AdminCall::Change(UserTableChange::CreateVolume { path, owner, limits })).await;
}

async fn client_of_user(rig: &Rig, name: &str) -> Client {
    let AdminReply::Token(text) = rig.admin(AdminCall::Token(name.into())).await else {
        panic!("no token")
    };
    let config = ClientConfig { registers_for_shutdown_cleanup: false, ..Default::default() };
    let token = Token::parse(&text).expect("a token");
    let session = Cluster::connect(rig.cluster().meta_addresses(), token, "user", config);
    Client { fs: FileSystem::new(&Box::pin(session).await.expect("a session")) }
}

fn refuse_changes_below(rig: &Rig, prefix: &'static str) {
    rig.choose_faults(move |request| {
        let is_refused = request.operation.is_mutation() && request.key.starts_with(prefix);
        only_if(is_refused, FaultKind::Denied)
    });
}

/// Opens a new file as large as the node, so that its first grant covers all of its writes.
async fn create_sparse_file(client: &Client, path: &str) -> FileHandle {
    let file = client.create(path).await;
    let size = SetAttr { size: Some((NODE_MIB * MIB) as u64), ..SetAttr::default() };
    let inode = client.stat(path).await.inode;
    Box::pin(client.fs.setattr(inode, size)).await.expect("a size");
    client.write_at(file, 0, b"x").await;
    client.fsync(file).await;
    file
}

/// Writes one MiB after each `pause`, until a write fails or waits. Returns how full the node is
/// then, in per cent.
async fn write_until_stopped(rig: &Rig, client: &Client, file: FileHandle, pause: Duration) -> u64 {
    let data = random_bytes(MIB);
    for offset in (0..NODE_MIB * MIB).step_by(MIB) {
        let write = async {
            Box::pin(client.fs.write(file, offset as u64, &data)).await?;
            Box::pin(client.fs.fsync(file)).await
        };
        if !matches!(timeout(10 * SECOND, write).await, Ok(Ok(()))) {
            break;
        }
        sleep(pause).await;
    }
    let status = rig.status().await;
    let core = &status.nodes[0].cores[0];
    core.dirty_bytes * 100 / core.capacity_bytes
}

/// Writes more than the node has room for, and waits until the bucket has it.
async fn expect_writer_is_served(rig: &Rig, client: &Client, dir: &str) {
    let data = random_bytes(10 * MIB);
    for number in 0..3 {
        let path = format!("{dir}/{number}");
        client.write_synced(&path, &data).await;
        rig.admin(AdminCall::Flush { inode: client.stat(&path).await.inode, wait: true }).await;
        assert!(rig.has(&path, &data), "{path} isn't stored");
    }
}

#[test]
fn a_name_that_the_store_never_takes_is_refused_at_the_call() {
    let stores: [(StoreKind, &[&str], &str); 3] = [
        (StoreKind::S3, &[" .ebb-directory"], "a\\b."),
        (StoreKind::Google, &["a\nb", "a\rb"], "a\\b."),
        (StoreKind::Azure, &["dot.", "a\\b", "a\u{1}b"], " a"),
    ];
    for (store, refused, allowed) in stores {
        run(async move |rig| {
            let s3_features = S3Features::default().with_store(store);
            rig.start(ClusterPlan { s3_features, ..plan() }).await;
            let m = rig.mount().await;
            m.mkdir("d").await;
            let (dir, owner) = (m.stat("d").await.inode, FileOwner::default());
            for (round, name) in refused.iter().enumerate() {
                // After these creates, the directory is delegated.
                for number in 0..20 {
                    m.write(&format!("d/{round}-{number}"), "x").await;
                }
                let (file, bytes) = (format!("{round}-0"), name.as_bytes());
                let results = [
                    errno(m.try_create_new(&format!("d/{name}")).await),
                    errno(Box::pin(m.fs.mkdir(dir, bytes, 0o755, owner)).await),
                    errno(Box::pin(m.fs.rename(dir, file.as_bytes(), dir, bytes, 0)).await),
                ];
                assert_eq!(results, [libc::EINVAL; 3], "{name:?} on {store:?}");
            }
            m.write(&format!("d/{allowed}"), "kept").await;
            m.sync().await;
            rig.flush().await;
            assert!(rig.has(&format!("d/{allowed}"), "kept"));
        });
    }
}

#[test]
fn nothing_is_made_below_another_tools_directory_with_a_reserved_name() {
    run(async |rig| {
        rig.put("d/ .ebb-directory/theirs", "theirs");
        rig.start(plan()).await;
        let m = rig.mount().await;
        m.names("d/ .ebb-directory").await;
        for number in 0..20 {
            let made = m.try_create_new(&format!("d/ .ebb-directory/{number}")).await;
            assert_eq!(errno(made), libc::EINVAL);
        }
        m.mkdir("d/own").await;
        let (dir, names) = (m.stat("d").await.inode, ["own", " .ebb-directory"].map(str::as_bytes));
        for (from, to) in [(names[0], names[1]), (names[1], names[0])] {
            let exchanged = Box::pin(m.fs.rename(dir, from, dir, to, RENAME_EXCHANGE)).await;
            assert_eq!(errno(exchanged), libc::EINVAL);
        }
        m.rename("d/ .ebb-directory", "d/renamed").await;
        rig.flush().await;
        assert!(rig.has("d/renamed/theirs", "theirs"));
    });
}

#[test]
fn a_directory_is_judged_by_the_key_of_its_marker() {
    run(async |rig| {
        let s3_features = S3Features::default().with_store(StoreKind::Google);
        rig.start(ClusterPlan { s3_features, ..plan() }).await;
        let m = rig.mount().await;
        m.mkdir(".well-known").await;
        m.mkdir(".well-known/full").await;
        let (dir, name) = (m.stat(".well-known").await.inode, b"acme-challenge");
        let made = Box::pin(m.fs.mkdir(dir, name, 0o755, FileOwner::default())).await;
        let moved = Box::pin(m.fs.rename(dir, b"full", dir, name, 0)).await;
        assert_eq!([errno(made), errno(moved)], [libc::EINVAL; 2]);
    });
}

/// Both writers have the cluster's key. The leader's shares stop one of them before the node does.
fn refuse_the_uploads_of_one_volume(has_added_bucket: bool) {
    run(async move |rig| {
        start_with_second_store(rig, plan_with_small_node()).await;
        if has_added_bucket {
            add(rig).await;
        }
        add_user(rig, "ada").await;
        add_user(rig, "bob").await;
        let (ada, bob) = (rig.library().await, rig.library().await);
        refuse_changes_below(rig, "ada/");
        let file = create_sparse_file(&ada, "ada/big").await;
        let per_cent = write_until_stopped(rig, &ada, file, SECOND / 4).await;
        assert!((50..70).contains(&per_cent), "{per_cent} %");
        assert!(rig.has_warning("the volume /ada takes no uploads").await);
        expect_writer_is_served(rig, &bob, "bob").await;
        bob.mkdir("outside").await;
        expect_writer_is_served(rig, &bob, "outside").await;

        rig.serve_all();
        rig.flush().await;
        ada.write_synced("ada/later", random_bytes(2 * MIB)).await;
    });
}

#[test]
fn refused_data_fills_only_the_share_of_its_volume() {
    refuse_the_uploads_of_one_volume(false);
}

#[test]
fn refused_data_of_one_volume_does_not_stop_its_bucket() {
    refuse_the_uploads_of_one_volume(true);
}

#[test]
fn an_open_file_in_a_bucket_with_another_owner_fills_only_its_share() {
    run(async |rig| {
        let second = start_with_second_store(rig, plan_with_small_node()).await;
        add(rig).await;
        let (ada, bob) = (rig.library().await, rig.library().await);
        let file = create_sparse_file(&ada, &format!("{}/big", second.directory)).await;
        let owner = second.store.get(".ebb/owner").expect("an owner object").body;
        let owner = String::from_utf8_lossy(&owner)
            .replace(r#""added_as":"#, r#""added_as":7,"was":"#)
            .replace(r#""group":""#, r#""group":"other"#);
        second.store.put(".ebb/owner", owner.into());
        wait_for("the loss", MINUTE, async || rig.has_warning("belongs to").await).await;

        let per_cent = write_until_stopped(rig, &ada, file, SECOND / 4).await;
        assert!((50..70).contains(&per_cent), "{per_cent} %");
        assert_eq!(ada.read_at(file, 0, 100).await.len(), 100, "the data can't be copied out");
        bob.mkdir("bob").await;
        expect_writer_is_served(rig, &bob, "bob").await;
    });
}

/// No upload of Ada's fails in time, so only the node stops her.
fn hold_the_uploads_of_one_volume(has_tokens: bool) {
    run(async move |rig| {
        rig.start(plan_with_small_node()).await;
        add_user(rig, "ada").await;
        add_user(rig, "bob").await;
        let (ada, bob) = match has_tokens {
            true => (client_of_user(rig, "ada").await, client_of_user(rig, "bob").await),
            false => {
                let gateway = rig.library().await;
                (Client { fs: gateway.fs.clone() }, gateway)
            }
        };
        rig.choose_faults(|request| {
            let is_upload = request.operation == Operation::CreateMultipart;
            only_if(is_upload && request.key.starts_with("ada/"), FaultKind::Hold)
        });
        let file = create_sparse_file(&ada, "ada/big").await;
        let per_cent = write_until_stopped(rig, &ada, file, Duration::ZERO).await;
        assert!((85..90).contains(&per_cent), "{per_cent} %");
        expect_writer_is_served(rig, &bob, "bob").await;

        rig.serve_all();
        rig.flush().await;
        ada.write_synced("ada/later", random_bytes(20 * MIB)).await;
    });
}

#[test]
fn a_user_whose_uploads_hang_leaves_space_on_the_node() {
    hold_the_uploads_of_one_volume(true);
}

/// The gateway writes for all users in one session, with the cluster's key.
#[test]
fn a_volume_whose_uploads_hang_leaves_space_to_the_other_users_of_a_gateway() {
    hold_the_uploads_of_one_volume(false);
}

async fn drop_stuck_data(rig: &Rig, inode: InodeId, yes: bool) -> NodeAbandonReport {
    match rig.admin(AdminCall::DropStuckData { inode, yes }).await {
        AdminReply::Abandoned(report) => report,
        other => panic!("a drop got {other:?}"),
    }
}

#[test]
fn an_operator_drops_only_the_stuck_data_below_a_path() {
    run(async |rig| {
        rig.put("d/a/old", "the old version");
        rig.start(ClusterPlan { shards: 2, ..plan() }).await;
        let (m, data) = (rig.mount().await, random_bytes(2 * MIB));
        m.mkdir("d/b").await;
        m.sync().await;
        rig.flush().await;
        refuse_changes_below(rig, "d/");
        // A file that only waits for others (R280) isn't stuck. So this one is tried first.
        m.write("d/a/old", &data).await;
        rig.try_flush().await;
        for path in ["d/a/new", "d/b/other"] {
            m.write(path, &data).await;
        }
        // Fewer small files would wait for each other.
        for number in 0..40 {
            m.write(&format!("d/a/small-{number}"), [7; 100]).await;
        }
        let open = m.open_to_write("d/a/new").await;
        m.sync().await;
        rig.try_flush().await;
        m.write_synced("d/a/untried", &data).await;

        let dir = m.stat("d/a").await.inode;
        for yes in [false, true] {
            m.expect("d/a/old", &data).await;
            let report = drop_stuck_data(rig, dir, yes).await;
            assert_eq!((report.done, report.reverted, report.lost), (yes, 1, 41), "{report:?}");
        }
        let other = rig.library().await;
        other.expect("d/a/old", "the old version").await;
        for path in ["d/a/new", "d/a/small-19"] {
            assert_eq!(errno(other.try_read(path).await), libc::EIO, "{path}");
        }
        let _ = Box::pin(m.fs.write(open, 0, b"late")).await;
        assert_ne!(errno(Box::pin(m.fs.fsync(open)).await), 0, "a dropped file takes writes");
        other.expect("d/a/untried", &data).await;
        other.expect("d/b/other", &data).await;

        rig.try_flush().await;
        let report = drop_stuck_data(rig, InodeId::ROOT, true).await;
        assert_eq!((report.reverted, report.lost), (0, 2), "{report:?}");
        rig.admin(AdminCall::Revert).await;
        assert_eq!(rig.try_flush().await.dirty_inode_count, 0);
        let is_empty = async || rig.status().await.nodes[0].cores[0].dirty_bytes == 0;
        wait_for("the node's space", MINUTE, is_empty).await;
        assert!(rig.has("d/a/old", "the old version"));
    });
}

/// Drops an old and a new file while the store answers no HEAD for them. Their PUTs meet `fate`.
fn drop_files_in_doubt(fate: FaultKind, is_stored: bool) {
    run(async move |rig| {
        rig.put("d/old", "the old version");
        rig.start(plan()).await;
        let (client, data) = (rig.library().await, random_bytes(2 * MIB));
        client.write_synced("d/old", &data).await;
        // Otherwise the old file would wait for the new one (R280).
        sleep(2 * SECOND).await;
        client.write_synced("d/new", &data).await;
        let sent = RefCell::new(BTreeSet::new());
        rig.choose_faults(move |request| match (request.key.as_str(), request.operation) {
            ("d/old" | "d/new", Operation::Put) => {
                sent.borrow_mut().insert(request.key.clone());
                Some(fate.clone())
            }
            (key, Operation::Head) if sent.borrow().contains(key) => Some(FaultKind::InternalError),
            _ => None,
        });
        rig.begin_flush().await;
        sleep(90 * SECOND).await;
        let report = drop_stuck_data(rig, InodeId::ROOT, true).await;
        assert_eq!((report.done, report.reverted, report.lost), (true, 1, 1), "{report:?}");
        let is_empty = async || rig.status().await.nodes[0].cores[0].dirty_bytes == 0;
        wait_for("the node's space", MINUTE, is_empty).await;

        rig.serve_all();
        wait_for("the outcomes", 6 * MINUTE, async || rig.status().await.pending_keys == 0).await;
        let wanted: &[u8] = if is_stored { &data } else { b"the old version" };
        assert!(rig.has("d/old", wanted));
        let other = rig.library().await;
        other.expect("d/old", wanted).await;
        assert_eq!(errno(other.try_read("d/new").await), libc::EIO);
        other.unlink("d/new").await;
        other.append("d/old", "more").await;
        rig.flush().await;
        assert!(rig.s3.get("d/new").is_none() && rig.has("d/old", [wanted, b"more"].concat()));
    });
}

#[test]
fn a_dropped_file_whose_upload_was_in_doubt_has_the_object_that_the_store_has() {
    drop_files_in_doubt(FaultKind::LostReply, true);
    drop_files_in_doubt(FaultKind::InternalError, false);
}

/// Waits until the only dirty file, `f`, counts as stuck.
async fn wait_until_stuck(rig: &Rig) {
    wait_for("the warning", MINUTE, async || rig.has_warning("/f is overdue").await).await;
    let is_listed = async || drop_stuck_data(rig, InodeId::ROOT, false).await.lost == 1;
    wait_for("the stuck data", MINUTE, is_listed).await;
}

#[test]
fn an_upload_that_is_in_doubt_counts_as_stuck_at_a_new_leader_too() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(5_000)).await;
        let (client, data) = (rig.library().await, random_bytes(2 * MIB));
        client.write_synced("f", &data).await;
        rig.choose_faults(|request| only_if(request.key == "f", FaultKind::InternalError));
        wait_until_stuck(rig).await;
        let leader = rig.cluster().leader(0).await;
        leader.kill();
        leader.start();
        wait_until_stuck(rig).await;
        rig.serve_all();
        wait_for("the file", 2 * MINUTE, async || rig.has("f", &data)).await;
    });
}

#[test]
fn a_file_whose_truncate_waits_for_a_node_counts_as_stuck() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(5_000)).await;
        let (client, data) = (rig.library().await, random_bytes(2 * MIB));
        client.write_synced("f", &data).await;
        let (inode, node) = (client.stat("f").await.inode, rig.cluster().nodes()[0].clone());
        node.pause();
        let size = SetAttr { size: Some(MIB as u64), ..SetAttr::default() };
        Box::pin(client.fs.setattr(inode, size)).await.expect("truncated");
        wait_until_stuck(rig).await;
        rig.choose_faults(|request| only_if(request.key == "f", FaultKind::Hold));
        node.resume();
        let is_uploading = async || !rig.has_warning("a data node doesn't answer").await;
        wait_for("the warning's end during the upload", 20 * SECOND, is_uploading).await;
        rig.serve_all();
        wait_for("the file", 10 * MINUTE, async || rig.has("f", &data[..MIB])).await;
    });
}

#[test]
fn a_failed_flush_of_an_open_file_is_retried() {
    run(async |rig| {
        rig.start(plan_with_flushes_after(5_000)).await;
        let client = rig.library().await;
        let file = client.create("f").await;
        client.write_at(file, 0, b"x").await;
        client.fsync(file).await;
        refuse_changes_below(rig, "f");
        rig.try_flush().await;
        rig.serve_all();
        wait_for("the retry", MINUTE, async || rig.has("f", "x")).await;
        wait_for("the warning's end", MINUTE, async || !rig.has_warning("overdue").await).await;
    });
}

#[test]
fn a_failed_flush_is_retried_without_a_read_of_the_young_files_before_it() {
    run(async |rig| {
        rig.start(plan()).await;
        let m = rig.mount().await;
        m.mkdir("d").await;
        for number in 0..2_000 {
            m.write(&format!("d/{number}"), "x").await;
        }
        m.sync().await;
        m.write_synced("failed", "x").await;
        refuse_changes_below(rig, "failed");
        rig.admin(AdminCall::Flush { inode: m.stat("failed").await.inode, wait: true }).await;
        let before = rig.counter("dirty_queue_reads").await;
        sleep(10 * SECOND).await;
        assert_eq!(rig.counter("dirty_queue_reads").await - before, 0);
        rig.serve_all();
        wait_for("the retry", MINUTE, async || rig.has("failed", "x")).await;
    });
}
