//! A blocking [`Client`], for programs without async code.
//!
//! ```no_run
//! use ebbtide::{Config, blocking::Client};
//!
//! let client = Client::connect(Config::from_env()?)?;
//! client.put("greeting", "hello")?;
//! for file in client.list("/")? {
//!     println!("{} has {} bytes", file.path, file.size);
//! }
//! client.close()?;
//! # Ok::<(), ebbtide::Error>(())
//! ```

use crate::{Config, Error, ErrorKind, JobHints, Meta, Result, WriteOptions};
use bytes::Bytes;
use futures::stream::TryStreamExt;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::runtime::{Builder, Runtime};

/// A connection to a cluster. Clones are cheap and share it, across threads too.
///
/// # Panics
///
/// In async code, calls panic, and so may dropping the client. Use [`crate::Client`] there.
#[derive(Clone, Debug)]
pub struct Client {
    client: crate::Client,
    runtime: Arc<Runtime>,
}

impl Client {
    /// Connects to a cluster. A thread of this client does the background work.
    pub fn connect(config: Config) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime
            .map_err(|e| Error::new(ErrorKind::Other, format!("no thread for the client: {e}")))?;
        let client = runtime.block_on(crate::Client::connect(config))?;
        Ok(Self { client, runtime: Arc::new(runtime) })
    }

    /// Returns the underlying async client and its tokio runtime. Use them to run several calls
    /// concurrently.
    pub fn as_async(&self) -> (&crate::Client, &Runtime) {
        (&self.client, &self.runtime)
    }

    /// Creates or replaces a file in one step. See [`crate::Client::put`].
    pub fn put(&self, path: &str, data: impl Into<Bytes>) -> Result<Meta> {
        self.runtime.block_on(self.client.put(path, data))
    }

    /// Creates or replaces a file, with the options of [`WriteOptions`]. See
    /// [`crate::Client::put_with`].
    pub fn put_with(&self, path: &str, data: impl Into<Bytes>, how: WriteOptions) -> Result<Meta> {
        self.runtime.block_on(self.client.put_with(path, data, how))
    }

    /// Reads a whole file into memory. See [`crate::Client::get`].
    pub fn get(&self, path: &str) -> Result<Bytes> {
        self.runtime.block_on(self.client.get(path))
    }

    /// Reads many whole files with few requests. See [`crate::Client::get_many`].
    pub fn get_many<P: AsRef<str> + Sync>(&self, paths: &[P]) -> Vec<Result<Bytes>> {
        self.runtime.block_on(self.client.get_many(paths))
    }

    /// Reads a range of a file's bytes. See [`crate::Client::get_range`].
    pub fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes> {
        self.runtime.block_on(self.client.get_range(path, range))
    }

    /// Reads several ranges of a file's bytes at once. See [`crate::Client::get_ranges`].
    pub fn get_ranges(&self, path: &str, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.runtime.block_on(self.client.get_ranges(path, ranges))
    }

    /// Returns a file's content, and removes the file. See [`crate::Client::get_and_delete`].
    pub fn get_and_delete(&self, path: &str) -> Result<Bytes> {
        self.runtime.block_on(self.client.get_and_delete(path))
    }

    /// Returns the metadata of a file or directory. See [`crate::Client::stat`].
    pub fn stat(&self, path: &str) -> Result<Meta> {
        self.runtime.block_on(self.client.stat(path))
    }

    /// Waits until a file or directory exists. See [`crate::Client::wait_for`].
    pub fn wait_for(&self, path: &str, timeout: Duration) -> Result<Meta> {
        self.runtime.block_on(self.client.wait_for(path, timeout))
    }

    /// All entries of a directory. See [`crate::Client::list`].
    pub fn list(&self, dir: &str) -> Result<Vec<Meta>> {
        self.runtime.block_on(self.client.list(dir).try_collect())
    }

    /// Everything below a directory. See [`crate::Client::walk`].
    pub fn walk(&self, dir: &str) -> Result<Vec<Meta>> {
        self.runtime.block_on(self.client.walk(dir).try_collect())
    }

    /// Creates a directory, and its missing parents. See [`crate::Client::create_dir`].
    pub fn create_dir(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.create_dir(path))
    }

    /// Waits until the bucket has a path. See [`crate::Client::flush`].
    pub fn flush(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.flush(path))
    }

    /// Waits until the data nodes have cached a path. See [`crate::Client::warm`].
    pub fn warm(&self, path: &str) -> Result<Vec<String>> {
        self.runtime.block_on(self.client.warm(path))
    }

    /// Keeps a path in the cluster's cache. See [`crate::Client::keep_warm`].
    pub fn keep_warm(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.keep_warm(path))
    }

    /// Undoes [`Self::keep_warm`].
    pub fn stop_keeping_warm(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.stop_keeping_warm(path))
    }

    /// Removes a file, or an empty directory. See [`crate::Client::delete`].
    pub fn delete(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.delete(path))
    }

    /// Removes an empty directory. See [`crate::Client::delete_dir`].
    pub fn delete_dir(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.delete_dir(path))
    }

    /// Removes a file, or a directory with everything below it. See [`crate::Client::delete_all`].
    pub fn delete_all(&self, path: &str) -> Result<()> {
        self.runtime.block_on(self.client.delete_all(path))
    }

    /// Renames a file or directory. See [`crate::Client::rename`].
    pub fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.runtime.block_on(self.client.rename(from, to))
    }

    /// Renames a file or directory; with `if_absent`, fails if `to` exists. See
    /// [`crate::Client::rename_with`].
    pub fn rename_with(&self, from: &str, to: &str, if_absent: bool) -> Result<()> {
        self.runtime.block_on(self.client.rename_with(from, to, if_absent))
    }

    /// Copies a file. See [`crate::Client::copy`].
    pub fn copy(&self, from: &str, to: &str, how: WriteOptions) -> Result<Meta> {
        self.runtime.block_on(self.client.copy(from, to, how))
    }

    /// Opens a file for reading. See [`crate::Client::reader`].
    pub fn reader(&self, path: &str) -> Result<Reader> {
        let reader = self.runtime.block_on(self.client.reader(path))?;
        Ok(Reader { reader, runtime: Arc::clone(&self.runtime) })
    }

    /// Starts writing a new file. See [`crate::Client::writer`].
    pub fn writer(&self, path: &str) -> Result<Writer> {
        self.writer_with(path, WriteOptions::default())
    }

    /// Starts writing a new file, with the options of [`WriteOptions`]. See
    /// [`crate::Client::writer_with`].
    pub fn writer_with(&self, path: &str, how: WriteOptions) -> Result<Writer> {
        let writer = self.runtime.block_on(self.client.writer_with(path, how))?;
        Ok(Writer { writer, runtime: Arc::clone(&self.runtime) })
    }

    /// Begins a job: a directory for temporary data. See [`crate::Client::begin_job`].
    pub fn begin_job(&self, label: &str, hints: JobHints) -> Result<Job> {
        let job = self.runtime.block_on(self.client.begin_job(label, hints))?;
        Ok(Job { job, runtime: Arc::clone(&self.runtime) })
    }

    /// The hits and misses of this client in its [local cache](Config::local_cache), if it has one.
    pub fn local_cache_stats(&self) -> Option<crate::LocalCacheStats> {
        self.client.local_cache_stats()
    }

    /// Waits until all puts of this client are durable in the cluster. See [`crate::Client::sync`].
    pub fn sync(&self) -> Result<()> {
        self.runtime.block_on(self.client.sync())
    }

    /// Waits until all files that this client has written are durable in the cluster, and
    /// disconnects. Also removes the temporary directories that this client created with
    /// [`Self::begin_job`]. See [`crate::Client::close`].
    pub fn close(&self) -> Result<()> {
        self.runtime.block_on(self.client.close())
    }
}

/// An open file, with [`io::Read`] and [`io::Seek`]. See [`crate::Reader`].
#[derive(Debug)]
pub struct Reader {
    reader: crate::Reader,
    runtime: Arc<Runtime>,
}

impl Reader {
    /// The file's metadata when it was opened. See [`crate::Reader::meta`].
    pub fn meta(&self) -> &Meta {
        self.reader.meta()
    }

    /// Reads a range of bytes, without moving the read position. See [`crate::Reader::read_at`].
    pub fn read_at(&self, range: Range<u64>) -> Result<Bytes> {
        self.runtime.block_on(self.reader.read_at(range))
    }

    /// Returns the local cache's read-only copy of the file. See [`crate::Reader::cached_file`].
    pub fn cached_file(&self) -> Result<Option<std::fs::File>> {
        self.runtime.block_on(self.reader.cached_file())
    }
}

impl io::Read for Reader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.runtime.block_on(self.reader.read(buf))
    }
}

impl io::Seek for Reader {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.runtime.block_on(self.reader.seek(to))
    }
}

/// A file that is being written, with [`io::Write`]. Call [`Self::finish`], or it is discarded. See
/// [`crate::Writer`].
#[derive(Debug)]
pub struct Writer {
    writer: crate::Writer,
    runtime: Arc<Runtime>,
}

impl Writer {
    /// Completes the file, and makes it appear at its path. See [`crate::Writer::finish`].
    pub fn finish(self) -> Result<Meta> {
        self.runtime.block_on(self.writer.finish())
    }
}

impl io::Write for Writer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.runtime.block_on(self.writer.write(data))?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.runtime.block_on(self.writer.flush())
    }
}

/// A job: a directory for temporary files, which all processes of one computation can use. The
/// directory is removed when the job ends. See [`crate::Job`].
#[derive(Debug)]
pub struct Job {
    job: crate::Job,
    runtime: Arc<Runtime>,
}

impl Job {
    /// The path of the job's directory. See [`crate::Job::dir`].
    pub fn dir(&self) -> &str {
        self.job.dir()
    }

    /// Copies a file or directory from this job's temporary directory to a permanent path, so that
    /// the copy outlives the job. See [`crate::Job::keep`].
    pub fn keep(&self, from: &str, to: &str) -> Result<u64> {
        self.runtime.block_on(self.job.keep(from, to))
    }

    /// Ends the job, and removes its files. See [`crate::Job::end`].
    pub fn end(self) -> Result<()> {
        self.runtime.block_on(self.job.end())
    }
}
