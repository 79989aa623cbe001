//! Which calls change which times, as on a local file system.

use crate::common::TestCluster;
use crate::{Mounted, blocking, can_mount_as_root};
use std::fs::{self, File, FileTimes, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Modification time and change time, in ns.
fn times(m: &fs::Metadata) -> (i64, i64) {
    let ns = |s: i64, ns: i64| s * 1_000_000_000 + ns;
    (ns(m.mtime(), m.mtime_nsec()), ns(m.ctime(), m.ctime_nsec()))
}

type Call = fn(&File);

/// Calls, and whether they change the modification time.
const CALLS: [(&str, Call, bool); 5] = [
    ("fchmod", |f| f.set_permissions(Permissions::from_mode(0o640)).expect("fchmod"), false),
    ("fchown", |f| fchown(f, Some(0), Some(0)).expect("fchown"), false),
    (
        "futimens",
        |f| {
            let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
            f.set_times(FileTimes::new().set_accessed(then)).expect("futimens");
        },
        false,
    ),
    ("write", |mut f| f.write_all(b"more").expect("write"), true),
    ("ftruncate", |f| f.set_len(100).expect("ftruncate"), true),
];

fn open(path: &Path, kind: usize) -> File {
    let mut f = File::create_new(path).expect("create");
    if kind > 0 {
        f.write_all(b"text").expect("write");
    }
    if kind == 2 {
        drop(f);
        f = OpenOptions::new().write(true).open(path).expect("open");
    }
    f
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_change_moves_its_times_and_a_close_moves_none() {
    if !can_mount_as_root() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let mounted = Mounted::new(&cluster, "m").await;
    let m = mounted.path.clone();
    blocking(move || {
        let mut kept = Vec::new();
        for (what, call, moves_mtime) in CALLS {
            for kind in 0..3 {
                let path = m.join(format!("{what}{kind}"));
                let f = open(&path, kind);
                let before = times(&f.metadata().expect("fstat"));
                std::thread::sleep(Duration::from_millis(2));
                call(&f);
                let after = times(&f.metadata().expect("fstat"));
                assert_eq!(after.0 > before.0, moves_mtime, "{what} {kind}: {before:?} {after:?}");
                assert!(after.1 > before.1, "{what} {kind}: {before:?} {after:?}");
                drop(f);
                kept.push((path, after));
            }
        }
        // The kernel's cached attributes have expired by now.
        std::thread::sleep(Duration::from_millis(1_500));
        for (path, was) in kept {
            assert_eq!(times(&fs::metadata(&path).expect("stat")), was, "{}", path.display());
        }
    })
    .await;
    mounted.stop().await;
    cluster.stop().await;
}
