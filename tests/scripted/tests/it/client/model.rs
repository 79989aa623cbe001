//! Random calls on the file system, compared with a simple model in memory: the same results, and
//! the same content in the end, also for a second client and after a flush to S3. As with the
//! kernel, a handle is released some time after its close has returned, beside later calls.

use super::cluster::TestCluster;
use ebb_client::{
    Attr, ChangeMode, ClientConfig, ClientError, FileHandle, FileKind, FileOwner, FileSystem,
    InodeId, OpenFlags, SetAttr,
};
use ebb_dataplane_protocol::seeds::seeds;
use ebb_metaplane_protocol::attr::{TimeChange, UnixNanos};
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinHandle;

const SEED_COUNT: u64 = 6;
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const OWNER: FileOwner = FileOwner { uid: 7, gid: 8 };

/// A file's content and attributes.
#[derive(Clone, Debug)]
struct File {
    data: Vec<u8>,
    mode: u32,
    owner: (u32, u32),
    /// The times that were set; `None` if none was set, or a write has changed them since.
    atime: Option<UnixNanos>,
    mtime: Option<UnixNanos>,
}

#[derive(Clone, Debug)]
enum Node {
    File(usize),
    Dir(BTreeMap<String, Node>),
}

/// The expected tree. Files are stored separately, because an unlinked open file still exists.
struct Model {
    root: BTreeMap<String, Node>,
    files: Vec<File>,
}

impl Model {
    fn dir(&mut self, at: Option<&str>) -> Option<&mut BTreeMap<String, Node>> {
        match at {
            None => Some(&mut self.root),
            Some(name) => match self.root.get_mut(name)? {
                Node::Dir(entries) => Some(entries),
                Node::File(_) => None,
            },
        }
    }
}

/// A file that is open in both the file system and the model.
struct Open {
    handle: FileHandle,
    inode: InodeId,
    file: usize,
    write: bool,
}

struct Run {
    fs: FileSystem,
    /// Another client, which only reads.
    other: FileSystem,
    /// Handles that are being released.
    ending: Vec<JoinHandle<Result<(), ClientError>>>,
    model: Model,
    open: Vec<Open>,
    rng: StdRng,
    /// Inodes of the two directories, while they exist.
    dirs: BTreeMap<String, InodeId>,
    /// The client seeks delegations, and the other one leaves them alone.
    is_alone: bool,
}

fn errno<T>(result: &Result<T, ClientError>) -> i32 {
    result.as_ref().err().map_or(0, ClientError::errno)
}

impl Run {
    fn name(&mut self) -> &'static str {
        NAMES[self.rng.random_range(0..NAMES.len())]
    }

    /// An existing directory: the root or one below it.
    fn place(&mut self) -> (Option<String>, InodeId) {
        let n = self.dirs.len();
        match self.rng.random_range(0..=n) {
            0 => (None, InodeId::ROOT),
            i => {
                let (name, inode) = self.dirs.iter().nth(i - 1).expect("counted");
                (Some(name.clone()), *inode)
            }
        }
    }

    fn range(&mut self) -> (u64, usize) {
        if self.is_alone && self.rng.random_bool(0.7) {
            // The range fits into inline data.
            return (self.rng.random_range(0..3) * 2_000, self.rng.random_range(1..9_000));
        }
        // Offsets near the borders of blocks, segments, chunks and stripes.
        let border = [0u64, 4096, 64 << 10, 4 << 20, 16 << 20][self.rng.random_range(0..5)];
        let at =
            border.saturating_sub(self.rng.random_range(0..5000)) + self.rng.random_range(0..5000);
        (at, self.rng.random_range(1..200_000))
    }

    async fn step(&mut self) {
        if self.is_alone && self.dirs.is_empty() {
            return self.mkdir_or_rmdir().await;
        }
        for dir in self.dirs.values().filter(|dir| self.is_alone && !self.fs.is_delegated(**dir)) {
            self.fs.symlink(*dir, b"short-lived", b"x", OWNER).await.expect("a link");
            self.fs.unlink(*dir, b"short-lived").await.expect("an unlink");
        }
        match self.rng.random_range(0..100) {
            0..10 => self.create().await,
            10..13 => self.open().await,
            13..35 => self.write().await,
            35..55 => self.read().await,
            55..58 => self.truncate().await,
            58 => self.extend().await,
            59..65 => self.close().await,
            65..68 => self.sync().await,
            68..72 => self.unlink().await,
            72..78 => self.rename().await,
            78..82 => self.mkdir_or_rmdir().await,
            82..91 => self.set_attributes().await,
            91..93 => self.list().await,
            93..96 if !self.is_alone => self.check_from_other_client().await,
            _ => self.stat().await,
        }
    }

    async fn create(&mut self) {
        if self.open.len() >= 6 {
            return self.close().await;
        }
        let ((dir, parent), name) = (self.place(), self.name());
        // `touch` and `mktemp` create files that they open for reading, too.
        let write = self.rng.random_bool(0.8);
        let flags = OpenFlags {
            write,
            truncate: write && self.rng.random_bool(0.3),
            exclusive: self.rng.random_bool(0.3),
        };
        let got = self.fs.create(parent, name.as_bytes(), 0o640, OWNER, flags).await;
        let known = self.model.dir(dir.as_deref()).expect("a place").get(name).cloned();
        match known {
            Some(_) if flags.exclusive => assert_eq!(errno(&got), libc::EEXIST, "{name}"),
            Some(Node::Dir(_)) => assert_eq!(errno(&got), libc::EISDIR, "{name}"),
            Some(Node::File(file)) => {
                let got = got.expect("an existing file opens");
                assert!(!got.created);
                if flags.truncate {
                    self.model.files[file].data.clear();
                    self.model.files[file].mtime = None;
                }
                self.check_attr(&got.attr, file);
                self.open.push(Open { handle: got.handle, inode: got.attr.inode, file, write });
            }
            None => {
                let got = got.expect("a new file");
                assert!(got.created);
                let file = self.model.files.len();
                let owner = (OWNER.uid, OWNER.gid);
                let new = File { data: Vec::new(), mode: 0o640, owner, atime: None, mtime: None };
                self.model.files.push(new);
                let entries = self.model.dir(dir.as_deref()).expect("a place");
                entries.insert(name.to_owned(), Node::File(file));
                self.check_attr(&got.attr, file);
                self.open.push(Open { handle: got.handle, inode: got.attr.inode, file, write });
            }
        }
    }

    /// A random name, and its file, if it exists.
    async fn any_named(&mut self) -> Option<(InodeId, usize)> {
        let ((dir, parent), name) = (self.place(), self.name());
        let found = self.fs.lookup(parent, name.as_bytes()).await;
        match self.model.dir(dir.as_deref()).expect("a place").get(name) {
            Some(Node::File(file)) => {
                let (attr, file) = (found.expect("a look-up"), *file);
                self.check_attr(&attr, file);
                Some((attr.inode, file))
            }
            Some(Node::Dir(_)) => None,
            None => {
                assert_eq!(errno(&found), libc::ENOENT, "{name}");
                None
            }
        }
    }

    /// A file that is open, or has a name.
    async fn any_file(&mut self) -> Option<(InodeId, usize)> {
        if self.rng.random_bool(0.5) {
            return self.any_named().await;
        }
        self.any_open(false).map(|(_, inode, file)| (inode, file))
    }

    async fn open(&mut self) {
        let Some((inode, file)) = self.any_named().await else { return };
        let flags = OpenFlags { write: self.rng.random_bool(0.3), ..OpenFlags::default() };
        let got = self.fs.open(inode, flags).await.expect("an open");
        self.check_attr(&got.attr, file);
        self.open.push(Open { handle: got.handle, inode, file, write: flags.write });
    }

    fn check_attr(&self, attr: &Attr, file: usize) {
        let model = &self.model.files[file];
        assert_eq!(attr.kind, FileKind::File);
        assert_eq!((attr.size, attr.mode), (model.data.len() as u64, model.mode));
        assert_eq!((attr.uid, attr.gid), model.owner);
        assert_eq!(attr.atime, model.atime.unwrap_or(attr.atime));
        assert_eq!(attr.mtime, model.mtime.unwrap_or(attr.mtime));
    }

    fn any_open(&mut self, write: bool) -> Option<(FileHandle, InodeId, usize)> {
        let open: Vec<&Open> = self.open.iter().filter(|o| o.write || !write).collect();
        (!open.is_empty()).then(|| {
            let o = open[self.rng.random_range(0..open.len())];
            (o.handle, o.inode, o.file)
        })
    }

    async fn write(&mut self) {
        let Some((handle, _, file)) = self.any_open(true) else { return self.create().await };
        let (at, len) = self.range();
        let byte: u8 = self.rng.random();
        let mut data = Vec::from_iter((0..251).map(|i| byte.wrapping_add(i))).repeat(len / 251 + 1);
        data.truncate(len);
        match self.fs.try_write(handle, at, &data).expect("an open file") {
            Some(unsent) => drop(unsent),
            None => self.fs.write(handle, at, &data).await.expect("a write"),
        }
        self.model.files[file].mtime = None;
        let model = &mut self.model.files[file].data;
        let end = at as usize + len;
        if model.len() < end {
            resize(model, end);
        }
        model[at as usize..end].copy_from_slice(&data);
    }

    async fn read(&mut self) {
        let Some((handle, _, file)) = self.any_open(false) else { return };
        let (at, len) = self.range();
        // Sometimes a sequential reader, so that readahead is used.
        let turns = if self.rng.random_bool(0.1) { 12 } else { 1 };
        for turn in 0..turns {
            let at = at + turn * len as u64;
            let got = self.fs.read(handle, at, len as u64).await.expect("a read");
            let model = &self.model.files[file].data;
            let start = (at as usize).min(model.len());
            let end = (at as usize + len).min(model.len());
            let same = got == model[start..end];
            assert!(same, "read of {at}+{len} of file {file}: {} bytes", got.len());
        }
    }

    async fn truncate(&mut self) {
        let Some((inode, file)) = self.any_file().await else { return };
        let (at, _) = self.range();
        let set = SetAttr { size: Some(at), ..SetAttr::default() };
        let attr = self.fs.setattr(inode, set).await.expect("a truncate");
        resize(&mut self.model.files[file].data, at as usize);
        self.model.files[file].mtime = None;
        self.check_attr(&attr, file);
    }

    async fn extend(&mut self) {
        let Some((handle, _, file)) = self.any_open(true) else { return };
        let (end, _) = self.range();
        self.fs.grow_file_to(handle, end).await.expect("an extension");
        let file = &mut self.model.files[file];
        if file.data.len() < end as usize {
            resize(&mut file.data, end as usize);
            file.mtime = None;
        }
    }

    async fn close(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let i = self.rng.random_range(0..self.open.len());
        let o = self.open.swap_remove(i);
        self.fs.flush(o.handle).await.expect("a flush");
        let fs = self.fs.clone();
        self.ending.push(tokio::spawn(async move { fs.release(o.handle).await }));
    }

    async fn sync(&mut self) {
        let Some((handle, _, _)) = self.any_open(false) else { return };
        self.fs.fsync(handle).await.expect("an fsync");
    }

    async fn unlink(&mut self) {
        let ((dir, parent), name) = (self.place(), self.name());
        let got = self.fs.unlink(parent, name.as_bytes()).await;
        let entries = self.model.dir(dir.as_deref()).expect("a place");
        match entries.get(name) {
            None => assert_eq!(errno(&got), libc::ENOENT),
            Some(Node::Dir(_)) => assert_eq!(errno(&got), libc::EISDIR),
            Some(Node::File(_)) => {
                got.expect("an unlink");
                entries.remove(name);
            }
        }
    }

    async fn rename(&mut self) {
        let ((from_dir, from), name) = (self.place(), self.name());
        let ((to_dir, to), new_name) = (self.place(), self.name());
        let flags = if self.rng.random_bool(0.2) { RENAME_NOREPLACE } else { 0 };
        let source = self.model.dir(from_dir.as_deref()).expect("a place").get(name).cloned();
        let target = self.model.dir(to_dir.as_deref()).expect("a place").get(new_name).cloned();
        // Directories are only in the root, because the model has two levels.
        if matches!(source, Some(Node::Dir(_))) || matches!(target, Some(Node::Dir(_))) {
            return;
        }
        let got = self.fs.rename(from, name.as_bytes(), to, new_name.as_bytes(), flags).await;
        match (source, target) {
            (None, _) => assert_eq!(errno(&got), libc::ENOENT),
            (Some(_), Some(_)) if flags != 0 => assert_eq!(errno(&got), libc::EEXIST),
            (Some(node), _) => {
                got.expect("a rename");
                self.model.dir(from_dir.as_deref()).expect("a place").remove(name);
                let entries = self.model.dir(to_dir.as_deref()).expect("a place");
                entries.insert(new_name.to_owned(), node);
            }
        }
    }

    async fn mkdir_or_rmdir(&mut self) {
        let name = self.name();
        if self.rng.random_bool(0.6) {
            let got = self.fs.mkdir(InodeId::ROOT, name.as_bytes(), 0o755, OWNER).await;
            if self.model.root.contains_key(name) {
                assert_eq!(errno(&got), libc::EEXIST);
            } else {
                let attr = got.expect("a mkdir");
                self.model.root.insert(name.to_owned(), Node::Dir(BTreeMap::new()));
                self.dirs.insert(name.to_owned(), attr.inode);
            }
            return;
        }
        let got = self.fs.rmdir(InodeId::ROOT, name.as_bytes()).await;
        match self.model.root.get(name) {
            None => assert_eq!(errno(&got), libc::ENOENT),
            Some(Node::File(_)) => assert_eq!(errno(&got), libc::ENOTDIR),
            Some(Node::Dir(entries)) if !entries.is_empty() => {
                assert_eq!(errno(&got), libc::ENOTEMPTY);
            }
            Some(Node::Dir(_)) => {
                got.expect("an rmdir");
                self.model.root.remove(name);
                self.dirs.remove(name);
            }
        }
    }

    /// chmod, chown and utimes, of an open file or by name, or all together, as tar and rsync do
    /// it.
    async fn set_attributes(&mut self) {
        let Some((inode, file)) = self.any_file().await else { return };
        let which: u8 = self.rng.random_range(1..16);
        let mode = (which & 1 != 0).then(|| self.rng.random_range(0..0o1000));
        let owner = (which & 2 != 0)
            .then(|| (self.rng.random_range(1..9u32), self.rng.random_range(1..9u32)));
        let mut time = |of| (which & of != 0).then(|| UnixNanos(self.rng.random_range(1..1 << 60)));
        let (atime, mtime) = (time(4), time(8));
        let set = SetAttr {
            mode,
            uid: owner.map(|o| o.0),
            gid: owner.map(|o| o.1),
            size: None,
            atime: atime.map(TimeChange::At),
            mtime: mtime.map(TimeChange::At),
        };
        let attr = self.fs.setattr(inode, set).await.expect("new attributes");
        let model = &mut self.model.files[file];
        model.mode = mode.unwrap_or(model.mode);
        model.owner = owner.unwrap_or(model.owner);
        model.atime = atime.or(model.atime);
        model.mtime = mtime.or(model.mtime);
        self.check_attr(&attr, file);
    }

    async fn stat(&mut self) {
        let Some((inode, file)) = self.any_file().await else { return };
        let attr = self.fs.getattr(inode).await.expect("a stat");
        self.check_attr(&attr, file);
    }

    /// A file that is no longer open must be the same for all clients.
    async fn check_from_other_client(&mut self) {
        let Some((inode, file)) = self.any_named().await else { return };
        if self.open.iter().any(|o| o.inode == inode) {
            return;
        }
        let got = self.other.open(inode, OpenFlags::default()).await.expect("an open");
        self.check_attr(&got.attr, file);
        let data = &self.model.files[file].data;
        let read = self.other.read(got.handle, 0, data.len() as u64 + 1).await.expect("a read");
        assert!(read == data[..], "file {file} differs for another client");
        self.other.release(got.handle).await.expect("a close");
    }

    async fn list(&mut self) {
        let (dir, inode) = self.place();
        let got = self.fs.list(inode).await.expect("a listing");
        let entries = self.model.dir(dir.as_deref()).expect("a place");
        let names: Vec<_> =
            got.iter().map(|e| String::from_utf8_lossy(&e.name).into_owned()).collect();
        assert_eq!(names, entries.keys().cloned().collect::<Vec<_>>());
    }

    /// The other client must see exactly the model.
    async fn compare(&mut self, other: &FileSystem, when: &str) {
        let mut found: BTreeMap<String, Attr> = BTreeMap::new();
        let walked = other.walk(b"/", |e| {
            found.insert(String::from_utf8_lossy(&e.path).into_owned(), e.attr);
            Ok(())
        });
        walked.await.expect("a walk");
        let mut wanted = vec![String::new()];
        let mut files = Vec::new();
        for (name, node) in &self.model.root {
            wanted.push(name.clone());
            match node {
                Node::File(file) => files.push((name.clone(), *file)),
                Node::Dir(entries) => {
                    for (below, node) in entries {
                        let path = format!("{name}/{below}");
                        wanted.push(path.clone());
                        if let Node::File(file) = node {
                            files.push((path, *file));
                        }
                    }
                }
            }
        }
        assert_eq!(found.keys().cloned().collect::<Vec<_>>(), {
            wanted.sort();
            wanted
        });
        for (path, file) in files {
            self.check_attr(&found[&path], file);
            let bytes = other.read_file(path.as_bytes()).await.expect("a file");
            assert!(bytes == self.model.files[file].data, "{path} differs {when}");
        }
    }
}

async fn run(cluster: &TestCluster, seed: u64, steps: usize, config: ClientConfig) {
    println!("seed {seed}");
    let is_alone = config.change_mode != ChangeMode::Direct;
    let fs = FileSystem::new(&cluster.connect_with(&format!("model {seed}"), config).await);
    let dir = format!("seed{seed}");
    // Each seed starts with an empty tree.
    for entry in fs.list(InodeId::ROOT).await.expect("the root") {
        remove(&fs, InodeId::ROOT, &entry.name, &entry.attr).await;
    }
    let model = Model { root: BTreeMap::new(), files: Vec::new() };
    let rng = StdRng::seed_from_u64(seed);
    let other = cluster.fs("model, other").await;
    let (observer, open, ending) = (other.clone(), Vec::new(), Vec::new());
    let mut run =
        Run { fs, other: observer, ending, model, open, rng, dirs: BTreeMap::new(), is_alone };
    for step in 0..steps {
        run.is_alone &= step < steps * 2 / 3;
        run.step().await;
    }
    while !run.open.is_empty() {
        run.close().await;
    }
    for ending in std::mem::take(&mut run.ending) {
        ending.await.expect("no panic").expect("a release");
    }
    let is_empty = || async { (run.fs.write_and_read_buffer_bytes().0 == 0).then_some(()) };
    super::cluster::until(&format!("nothing is left in the write buffer of {dir}"), is_empty).await;
    run.compare(&other, "after close").await;
    let call = AdminCall::Flush { inode: InodeId::ROOT, wait: true };
    match other.cluster().send_admin_call(call, Duration::from_secs(60)).await.expect("a flush") {
        AdminReply::Flushed(report) => assert_eq!(report.dirty_inode_count, 0, "{report:?}"),
        other => panic!("an odd answer: {other:?}"),
    }
    let evict = AdminCall::Evict { inode: InodeId::ROOT };
    other.cluster().send_admin_call(evict, Duration::from_secs(60)).await.expect("an evict");
    run.compare(&other, "after flush and evict").await;
    other.close().await.expect("the other session ends");
    run.fs.close().await.expect("the session ends");
}

async fn remove(fs: &FileSystem, parent: InodeId, name: &[u8], attr: &Attr) {
    if attr.kind != FileKind::Directory {
        return fs.unlink(parent, name).await.expect("an unlink");
    }
    for entry in fs.list(attr.inode).await.expect("a listing") {
        Box::pin(remove(fs, attr.inode, &entry.name, &entry.attr)).await;
    }
    fs.rmdir(parent, name).await.expect("an rmdir");
}

/// Like `Vec::resize`, which is slow without optimisation.
fn resize(data: &mut Vec<u8>, length: usize) {
    data.truncate(length);
    data.append(&mut vec![0; length - data.len()]);
}

/// Small buffers, so that every limit is reached.
fn tight() -> ClientConfig {
    ClientConfig {
        write_buffer_bytes: 256 << 10,
        write_segment_bytes: 64 << 10,
        writes_in_flight_max: 3,
        write_back_delay: Duration::from_millis(300),
        read_cache_bytes: 256 << 10,
        readahead_request_bytes: 64 << 10,
        readahead_window_bytes: 256 << 10,
        ..ClientConfig::default()
    }
}

#[test]
fn random_calls_answer_as_the_model_does() {
    ebb_sim::test(|| async {
        let cluster = TestCluster::start(2).await;
        // A replay has all seeds of its run, because they share a cluster.
        let wanted = seeds(SEED_COUNT);
        for seed in wanted.start..wanted.end.max(wanted.start + SEED_COUNT) {
            let config = if seed % 2 == 0 { tight() } else { ClientConfig::default() };
            let change_mode =
                [ChangeMode::Direct, ChangeMode::Nowsync, ChangeMode::Wsync][seed as usize % 3];
            run(&cluster, seed, 250, ClientConfig { change_mode, ..config }).await;
        }
    });
}
