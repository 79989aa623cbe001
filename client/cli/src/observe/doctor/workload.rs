//! The steps of `ebb doctor --thorough`. They use the client library, so they need no FUSE.
//!
//! [`Workload`] remembers each file that it has made. After each flush it compares the bucket's
//! keys and sizes with these. At the end it compares all bytes, of the files and of the objects.

use super::scratch::ScratchCluster;
use crate::cluster::up::random_bytes;
use ebb_bucket::{ListRequest, Metadata, WritePrecondition};
use ebb_cli::exit::CliError;
use ebb_client::{ClientError, FileKind, FileOwner, FileSystem, InodeId, OpenFlags, SetAttr};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
/// The path of the file that is uploaded in parts, before and after its rename.
pub(super) const LARGE_FILE_PATHS: [&str; 2] = ["large", "large.renamed"];
/// Names that URLs, XML and the order of listings treat specially. Each store must keep them.
const ODD_NAMES: [&str; 6] = ["a b", " edge ", "a+b%2F&c=d?#", "é😀", "éＡ", "<x>'\""];
const EMPTY_DIR: &str = "no files";
/// The mode of new files, and of other writers' objects.
const FILE_MODE: u32 = 0o644;
/// The time within which another writer's new object must show as a file.
const OUTSIDE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const OUTSIDE_CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) enum Step {
    Start,
    Write,
    Change,
    Rename,
    OtherWriter,
    Restart,
    ReadFiles,
    ReadObjects,
}

/// The steps in their order, with their names for the report.
pub(super) const STEPS: [(Step, &str); 8] = [
    (Step::Start, "start a cluster"),
    (Step::Write, "store small and large files, and odd names"),
    (Step::Change, "append, overwrite and chmod"),
    (Step::Rename, "rename files and a folder, and delete"),
    (Step::OtherWriter, "another writer's objects, and conflicts"),
    (Step::Restart, "stop, and start from the bucket alone"),
    (Step::ReadFiles, "read all files back"),
    (Step::ReadObjects, "stop, and compare all objects"),
];

struct ExpectedFile {
    bytes: Vec<u8>,
    mode: u32,
}

/// The sizes of files or objects, by their paths.
type Sizes = BTreeMap<String, u64>;

pub(super) struct Workload<'a> {
    cluster: &'a ScratchCluster,
    /// The files that must exist, by their paths.
    files: BTreeMap<String, ExpectedFile>,
}

fn error_at(path: &str) -> impl Fn(ClientError) -> CliError {
    move |error| CliError::from(error).context(format!("{path:?}"))
}

/// Fails with the first path whose size differs, or that only one side has.
fn compare_sizes(place: &str, expected: &Sizes, found: &Sizes) -> Result<(), CliError> {
    let mut paths = expected.keys().chain(found.keys());
    let Some(path) = paths.find(|path| expected.get(*path) != found.get(*path)) else {
        return Ok(());
    };
    let describe = |sizes: &Sizes| match sizes.get(path) {
        Some(size) => format!("{size} bytes"),
        None => "nothing".to_owned(),
    };
    let (expected, found) = (describe(expected), describe(found));
    Err(CliError::new(format!("{place} has {found} at {path:?}, and should have {expected}")))
}

impl<'a> Workload<'a> {
    pub(super) fn new(cluster: &'a ScratchCluster) -> Self {
        Self { cluster, files: BTreeMap::new() }
    }

    pub(super) async fn run(&mut self, step: Step) -> Result<(), CliError> {
        let cluster = self.cluster;
        match step {
            Step::Start => cluster.up().await,
            Step::Restart => {
                cluster.down().await?;
                cluster.up().await
            }
            Step::ReadObjects => {
                cluster.down().await?;
                Box::pin(self.compare_objects()).await
            }
            _ => Box::pin(self.run_in_session(step)).await,
        }
    }

    /// Runs a step that works on files. Then flushes, and compares the keys.
    async fn run_in_session(&mut self, step: Step) -> Result<(), CliError> {
        let fs = Box::pin(self.cluster.connect()).await?;
        let result = match step {
            Step::Write => Box::pin(self.write_files(&fs)).await,
            Step::Change => Box::pin(self.change_files(&fs)).await,
            Step::Rename => Box::pin(self.rename_and_delete(&fs)).await,
            Step::OtherWriter => Box::pin(self.meet_other_writer(&fs)).await,
            _ => Box::pin(self.compare_files(&fs)).await,
        };
        let closed = Box::pin(fs.close()).await;
        result?;
        closed?;
        self.cluster.flush().await?;
        self.compare_keys().await
    }

    async fn write(&mut self, fs: &FileSystem, path: &str, size: usize) -> Result<(), CliError> {
        let bytes = random_bytes(size)?;
        let written = fs.write_file(path.as_bytes(), &bytes, FILE_MODE, FileOwner::default());
        Box::pin(written).await.map_err(error_at(path))?;
        self.files.insert(path.to_owned(), ExpectedFile { bytes, mode: FILE_MODE });
        Ok(())
    }

    fn expected_file(&mut self, path: &str) -> Result<&mut ExpectedFile, CliError> {
        self.files.get_mut(path).ok_or_else(|| CliError::new(format!("no step has made {path:?}")))
    }

    async fn write_files(&mut self, fs: &FileSystem) -> Result<(), CliError> {
        for dir in ["small", "names", EMPTY_DIR] {
            let made = fs.mkdir(InodeId::ROOT, dir.as_bytes(), 0o755, FileOwner::default()).await;
            made.map_err(error_at(dir))?;
        }
        for number in 0..20 {
            self.write(fs, &format!("small/{number}"), number * 1000).await?;
        }
        for name in ODD_NAMES {
            self.write(fs, &format!("names/{name}"), 100).await?;
        }
        self.write(fs, "medium", 3 * MIB).await?;
        self.write(fs, LARGE_FILE_PATHS[0], 33 * MIB).await
    }

    /// Writes 1,000 bytes into a file, at an offset up to its size.
    async fn write_at(&mut self, fs: &FileSystem, path: &str, at: usize) -> Result<(), CliError> {
        let (bytes, failed) = (random_bytes(1000)?, error_at(path));
        let inode = fs.resolve(path.as_bytes()).await.map_err(&failed)?.inode;
        let flags = OpenFlags { write: true, ..OpenFlags::default() };
        let handle = fs.open(inode, flags).await.map_err(&failed)?.handle;
        fs.write(handle, at as u64, &bytes).await.map_err(&failed)?;
        fs.flush(handle).await.map_err(&failed)?;
        fs.release(handle).await.map_err(&failed)?;
        let (file, end) = (self.expected_file(path)?, at + bytes.len());
        file.bytes.resize(file.bytes.len().max(end), 0);
        file.bytes[at..end].copy_from_slice(&bytes);
        Ok(())
    }

    async fn change_files(&mut self, fs: &FileSystem) -> Result<(), CliError> {
        for (path, at) in [("small/1", 1000), ("medium", MIB), (LARGE_FILE_PATHS[0], 33 * MIB)] {
            Box::pin(self.write_at(fs, path, at)).await?;
        }
        for path in ["small/0", "small/2"] {
            let inode = fs.resolve(path.as_bytes()).await.map_err(error_at(path))?.inode;
            let change = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            fs.setattr(inode, change).await.map_err(error_at(path))?;
            self.expected_file(path)?.mode = 0o600;
        }
        Ok(())
    }

    async fn rename_and_delete(&mut self, fs: &FileSystem) -> Result<(), CliError> {
        let [large, large_renamed] = LARGE_FILE_PATHS;
        for (from, to) in [("medium", "medium.renamed"), (large, large_renamed), ("names", "odd")] {
            let root = InodeId::ROOT;
            let renamed = fs.rename(root, from.as_bytes(), root, to.as_bytes(), 0).await;
            renamed.map_err(error_at(from))?;
            for (path, file) in std::mem::take(&mut self.files) {
                let moved = path.strip_prefix(from).map(|rest| format!("{to}{rest}"));
                self.files.insert(moved.unwrap_or(path), file);
            }
        }
        for path in ["small/3", "odd/a b"] {
            let (dir, name) = fs.resolve_parent(path.as_bytes()).await.map_err(error_at(path))?;
            fs.unlink(dir.inode, &name).await.map_err(error_at(path))?;
            self.files.remove(path);
        }
        Ok(())
    }

    /// Stores an object as another program would. Returns the file that was expected at its key.
    async fn put_as_other_writer(&mut self, key: &str) -> Result<Option<ExpectedFile>, CliError> {
        let (bytes, metadata) = (random_bytes(777)?, Metadata::new());
        let (bucket, always) = (&self.cluster.bucket, WritePrecondition::None);
        bucket.put(key, bytes.clone(), &metadata, &always).await.map_err(CliError::s3)?;
        Ok(self.files.insert(key.to_owned(), ExpectedFile { bytes, mode: FILE_MODE }))
    }

    async fn meet_other_writer(&mut self, fs: &FileSystem) -> Result<(), CliError> {
        let (path, deadline) = ("theirs", Instant::now() + OUTSIDE_CHANGE_TIMEOUT);
        self.put_as_other_writer(path).await?;
        while let Err(error) = fs.resolve(path.as_bytes()).await {
            if error.errno() != nix::libc::ENOENT || Instant::now() > deadline {
                return Err(error_at(path)(error));
            }
            tokio::time::sleep(OUTSIDE_CHANGE_POLL_INTERVAL).await;
        }
        Box::pin(self.compare_file(fs, path)).await?;

        // The other writer comes before the flush of a new file, and of a changed one.
        for path in ["contested", "small/4"] {
            self.write(fs, path, 500).await?;
            let ours = self.put_as_other_writer(path).await?;
            // The first flush finds the conflict, and may report it as a failure. The second one
            // stores our version under another name.
            let _ = self.cluster.flush().await;
            self.cluster.flush().await?;
            let prefix = format!("{path}.conflict-");
            let saved = self.list_objects().await?.into_keys().find(|key| key.starts_with(&prefix));
            let Some((key, file)) = saved.zip(ours) else {
                return Err(CliError::new(format!("two writers of {path:?} have left one object")));
            };
            self.files.insert(key, file);
        }
        Ok(())
    }

    fn expected_sizes(&self) -> Sizes {
        self.files.iter().map(|(path, file)| (path.clone(), file.bytes.len() as u64)).collect()
    }

    /// The objects of files: all but the markers of directories, and the cluster's own objects.
    async fn list_objects(&self) -> Result<Sizes, CliError> {
        // Small pages test the store's continuation tokens, too.
        let mut request = ListRequest { max_keys: Some(10), ..ListRequest::default() };
        let mut sizes = Sizes::new();
        loop {
            let page = self.cluster.bucket.list(&request).await.map_err(CliError::s3)?;
            sizes.extend(page.objects.into_iter().map(|object| (object.key, object.size)));
            request.continuation_token = page.next_continuation_token;
            if request.continuation_token.is_none() {
                sizes.retain(|key, _| !key.starts_with(".ebb/") && !key.ends_with('/'));
                return Ok(sizes);
            }
        }
    }

    async fn compare_keys(&self) -> Result<(), CliError> {
        compare_sizes("the bucket", &self.expected_sizes(), &self.list_objects().await?)
    }

    async fn compare_file(&self, fs: &FileSystem, path: &str) -> Result<(), CliError> {
        let bytes = Box::pin(fs.read_file(path.as_bytes())).await.map_err(error_at(path))?;
        let mode = fs.resolve(path.as_bytes()).await.map_err(error_at(path))?.mode;
        match self.files.get(path) {
            Some(file) if file.bytes[..] == bytes[..] && file.mode == mode => Ok(()),
            Some(file) if file.mode != mode => {
                Err(CliError::new(format!("{path:?} has the mode {mode:o}, not {:o}", file.mode)))
            }
            _ => Err(CliError::new(format!("the file {path:?} has other bytes than were written"))),
        }
    }

    async fn compare_files(&self, fs: &FileSystem) -> Result<(), CliError> {
        let mut sizes = Sizes::new();
        let walked = fs.walk(b"/", |entry| {
            if entry.attr.kind != FileKind::Directory {
                sizes.insert(String::from_utf8_lossy(&entry.path).into_owned(), entry.attr.size);
            }
            Ok(())
        });
        Box::pin(walked).await?;
        compare_sizes("the new cluster", &self.expected_sizes(), &sizes)?;
        fs.resolve(EMPTY_DIR.as_bytes()).await.map_err(error_at(EMPTY_DIR))?;
        for path in self.files.keys() {
            Box::pin(self.compare_file(fs, path)).await?;
        }
        Ok(())
    }

    async fn compare_objects(&self) -> Result<(), CliError> {
        self.compare_keys().await?;
        for (key, file) in &self.files {
            let body = self.cluster.bucket.get(key, None, None).await.map_err(CliError::s3)?;
            let bytes = body.collect().await.map_err(CliError::s3)?;
            if file.bytes[..] != bytes[..] {
                let text = format!("the object {key:?} has other bytes than were written");
                return Err(CliError::new(text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_a_shorter_and_a_further_object_are_failures() {
        let sizes = |all: &[(&str, u64)]| -> Sizes {
            all.iter().map(|(path, size)| ((*path).to_owned(), *size)).collect()
        };
        let expected = sizes(&[("a", 1)]);
        assert!(compare_sizes("it", &expected, &expected).is_ok());
        for found in [sizes(&[]), sizes(&[("a", 0)]), sizes(&[("a", 1), ("b", 0)])] {
            assert!(compare_sizes("it", &expected, &found).is_err());
        }
    }
}
