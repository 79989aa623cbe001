//! Clients whose kernels keep copies of names (R85, R162). The client waits until these have
//! expired.

use super::cluster::TestCluster;
use super::queued::{OWNER, close, filling, make};
use super::shards::{SHARDS, name_in};
use ebb_client::{CacheInvalidationCause, FileSystem, InodeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const ROOT: InodeId = InodeId::ROOT;
/// How long the kernel may use a name after a lookup.
const NAME_LIFETIME: Duration = Duration::from_millis(50);

/// A client, and the names in its kernel.
struct Mount {
    fs: FileSystem,
    expiry_by_dir: Arc<Mutex<BTreeMap<InodeId, Instant>>>,
}

impl Mount {
    fn new(fs: FileSystem) -> Self {
        let expiry_by_dir = Arc::<Mutex<BTreeMap<InodeId, Instant>>>::default();
        let names = Arc::clone(&expiry_by_dir);
        fs.set_invalidation_callback(Box::new(move |inodes, cause| {
            if cause == CacheInvalidationCause::Own {
                return None;
            }
            let names = names.lock().expect("the names");
            inodes.iter().filter_map(|inode| names.get(inode).copied()).max()
        }));
        Self { fs, expiry_by_dir }
    }

    /// Gives the kernel a copy of a name. Returns when that copy expires.
    async fn look_up(&self, dir: InodeId, name: &str) -> Instant {
        let inode = self.fs.lookup(dir, name.as_bytes()).await.expect("a lookup").inode;
        let ttl = self.fs.entry_cache_ttl(dir, name.as_bytes(), inode);
        assert!(ttl > Some(NAME_LIFETIME), "the kernel may not keep {name}: {ttl:?}");
        let expiry = Instant::now() + NAME_LIFETIME;
        self.expiry_by_dir.lock().expect("the names").insert(dir, expiry);
        expiry
    }
}

async fn mkdir(fs: &FileSystem, parent: InodeId, name: &str) -> InodeId {
    fs.mkdir(parent, name.as_bytes(), 0o755, OWNER).await.expect("a mkdir").inode
}

#[test]
fn a_client_confirms_a_recall_when_its_kernels_names_have_expired() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (mount, other) = (Mount::new(cluster.leased_fs("a").await), cluster.fs("b").await);
        let dir = mkdir(&other, ROOT, "d").await;
        mkdir(&other, dir, "name").await;

        let expiry = mount.look_up(dir, "name").await;
        other.rmdir(dir, b"name").await.expect("an rmdir");
        let now = Instant::now();
        assert!(expiry <= now, "the kernel has the removed name for {:?}", expiry - now);
        assert!(now < expiry + NAME_LIFETIME, "the rmdir ends {:?} late", now - expiry);
    });
}

/// The other shard knows nothing of this kernel, so the rename must wait for it.
#[test]
fn a_delegated_directory_leaves_its_shard_when_the_kernels_names_have_expired() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start_with_shards(SHARDS).await;
        let (mount, other) = (Mount::new(cluster.queueing_fs("a").await), cluster.fs("b").await);
        let (from, to) = (name_in(0, "from"), name_in(1, "to"));
        let (dir, name, file) = filling(&mount.fs, &from).await;
        close(&mount.fs, &file).await;

        let expiry = mount.look_up(dir, &name).await;
        // Only the delegation protects the name: no recall of a lease waits for it.
        mount.expiry_by_dir.lock().expect("the names").clear();
        mount.fs.rename(ROOT, from.as_bytes(), ROOT, to.as_bytes(), 0).await.expect("a rename");
        let now = Instant::now();
        assert!(expiry <= now, "the kernel has the name for {:?}", expiry - now);
        other.unlink(dir, name.as_bytes()).await.expect("an unlink");
    });
}

/// R84. The caches of compilers publish each file in this way.
#[test]
fn an_rmdir_after_a_rename_does_not_wait_for_the_kernel() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let clients = [
            ("queues", cluster.queueing_fs("queues").await),
            ("asks", cluster.leased_fs("asks").await),
        ];
        for (label, fs) in clients {
            let mount = Mount::new(fs);
            let (fs, top) = (&mount.fs, mkdir(&mount.fs, ROOT, label).await);
            // The later rounds of the client that queues are in delegated directories.
            for round in 0..12 {
                let dir = mkdir(fs, top, "tmp").await;
                close(fs, &make(fs, dir, "f").await).await;
                let new_name = format!("f{round}");
                mount.look_up(top, "tmp").await;
                let expiry = mount.look_up(dir, "f").await;
                fs.rename(dir, b"f", top, new_name.as_bytes(), 0).await.expect("a rename");
                fs.rmdir(top, b"tmp").await.expect("an rmdir");
                assert!(Instant::now() < expiry, "the client that {label} waits in round {round}");
            }
            assert_eq!(fs.is_delegated(top), label == "queues");
        }
    });
}

/// R84 and R176. Each of many ranks publishes its directory in one parent.
#[test]
fn a_rename_of_a_directory_in_a_contended_parent_does_not_wait_for_the_kernel() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(1).await;
        let (mount, other) = (Mount::new(cluster.leased_fs("a").await), cluster.fs("b").await);
        let top = mkdir(&other, ROOT, "top").await;
        let dir = mkdir(&other, top, "tmp").await;
        mkdir(&other, dir, "name").await;
        let mut readers = Vec::new();
        for n in 0..8 {
            readers.push(cluster.leased_fs(&format!("reader-{n}")).await);
        }
        for reader in &readers {
            reader.lookup(top, b"tmp").await.expect("a lookup");
        }
        mkdir(&other, top, "new").await;

        mount.fs.lookup(top, b"tmp").await.expect("a lookup");
        assert_eq!(mount.fs.entry_cache_ttl(top, b"tmp", dir), None, "the parent is contended");
        let expiry = mount.look_up(dir, "name").await;
        mount.fs.rename(top, b"tmp", top, b"done", 0).await.expect("a rename");
        assert!(Instant::now() < expiry, "the rename has waited for the kernel");

        // The next `tmp` is another directory, so the first one stays leased.
        let attr = mount.fs.getattr(dir).await.expect("attributes");
        mkdir(&mount.fs, top, "tmp").await;
        assert!(mount.fs.attr_cache_ttl(&attr).is_some(), "the mkdir has dropped `done`");
    });
}
