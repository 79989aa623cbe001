//! A client's connection, with one method for each call of the library. Each process that uses a
//! connection gets a session of its own, at its first call.

use crate::call::{ByteCounter, Call, IntoPythonResult};
use crate::failure::{CallError, Result};
use crate::file::{Reader, SliceBounds, Writer};
use crate::process::{ProcessLocal, ProcessRuntime, lock};
use crate::raw::{BorrowedPythonBuffers, PythonInputBuffer};
use crate::url::check_url_path;
use ebbtide::{Bytes, Client, Config, ErrorKind, JobHints, Secret, WriteOptions};
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};

/// Maximum number of files, and of byte ranges, that one batch call reads concurrently. `put_many`
/// writes a quarter as many files at a time.
const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// Maximum number of bytes of a file that `get` reads itself and returns as `bytes`. If more is
/// requested, `get` returns a `Reader`, which can then read directly into Python's memory.
const EAGER_READ_BYTES_MAX: u64 = 1 << 20;
/// How long a connect waits for a cluster, unless the client's timeout is shorter.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for closing the session with the cluster. If it passes, the session is left to expire.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses of a cluster's metadata servers, and the credential for the cluster. Mirrors the
/// Python class `ClusterAccess` in `_types.py`.
#[derive(FromPyObject)]
struct ClusterAddressesAndSecret {
    servers: String,
    /// Whether the secret is a token. Otherwise it is the cluster's key.
    is_token: bool,
    secret: String,
    token_file: Option<PathBuf>,
}

/// The options of a put. Mirrors the Python class `PutOptions` in `_types.py`.
#[derive(FromPyObject)]
struct PutOptions {
    if_absent: bool,
    if_version: Option<String>,
    sync: bool,
}

/// The expected resource needs of a job. Mirrors the Python class `JobHints` in `_types.py`.
#[derive(FromPyObject)]
struct JobResourceHints {
    latency_sensitive: bool,
    concurrency: u32,
    capacity_bytes: u64,
    peak_bytes_per_s: u64,
}

/// Determines the addresses of the cluster's metadata servers, and the cluster key or token to
/// authenticate with. Arguments that are `None` are taken from the environment, such as
/// `EBB_CLUSTER` and `EBB_DIR`. Returns the fields of [`ClusterAddressesAndSecret`] as a tuple.
#[pyfunction]
pub(crate) fn find(
    cluster: Option<String>,
    directory: Option<PathBuf>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
) -> PyResult<(String, bool, String, Option<PathBuf>)> {
    let lookup = ebbtide::ConfigOverrides { cluster, directory, token, token_file, key_file };
    let config = Config::find(lookup).map_err(CallError::from)?;
    Ok(match config.secret() {
        Secret::Key(key) => (config.servers(), false, key, None),
        Secret::Token(token, file) => (config.servers(), true, token, file),
    })
}

/// A client's session with the cluster, which belongs to one process. It connects at the first
/// call.
pub(crate) struct Session {
    config: Config,
    call_timeout: Duration,
    client: OnceCell<Client>,
    bucket_url: OnceCell<Option<String>>,
    /// Whether a put without `sync` was made, whose file may not be durable yet. If so, closing the
    /// session syncs first.
    has_unsynced_puts: AtomicBool,
    /// The task that closes the session, once a close has begun.
    close_task: OnceLock<Shared<BoxFuture<'static, Result<()>>>>,
}

impl Session {
    async fn client(&self) -> Result<Client> {
        let connect = async || {
            if self.close_task.get().is_some() {
                return Err(CallError::Os(libc::ECANCELED, "the client was closed".into()));
            }
            let timeout = self.call_timeout.min(CONNECT_TIMEOUT);
            let connect = Client::connect(self.config.clone());
            let Ok(connected) = tokio::time::timeout(timeout, connect).await else {
                let servers = self.config.servers();
                let text = format!(
                    "{servers}: no reply in {timeout:?}; is the cluster running? (`ebb status`)"
                );
                return Err(CallError::Os(libc::ECONNREFUSED, text));
            };
            Ok(connected?)
        };
        self.client.get_or_try_init(connect).await.cloned()
    }

    /// Makes all puts durable, and ends the session with the cluster. The work runs in one tokio
    /// task, and all callers wait for that task. The work can't run on a caller's Python thread,
    /// because after SIGTERM this module blocks such threads until the process exits.
    pub(crate) async fn close(self: &Arc<Self>) -> Result<()> {
        let session = Arc::clone(self);
        let close = async move {
            // Get the client, and wait if another thread is still connecting it. `get_or_try_init`
            // does this waiting. The closure always fails, so that a session that never connected
            // doesn't connect just to be closed.
            let connected = session.client.get_or_try_init(async || Err(()));
            let Ok(Ok(client)) = tokio::time::timeout(CLOSE_TIMEOUT, connected).await else {
                return Ok(());
            };
            let synced =
                if session.has_unsynced_puts.load(Relaxed) { client.sync().await } else { Ok(()) };
            // Ignore a failed disconnect, which loses nothing: the sync above has already made all
            // puts durable, or has returned their error.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, client.disconnect()).await;
            Ok(synced?)
        };
        let task = || tokio::spawn(close).map(|ended| ended.unwrap_or(Err(CallError::Panic)));
        self.close_task.get_or_init(|| task().boxed().shared()).clone().await
    }
}

/// The settings of a client, and its session in this process.
#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Connection {
    config: Arc<Config>,
    call_timeout: Duration,
    /// The paths of `ebb://` URLs, which each call checks first. See [`Self::with_urls`].
    url_paths: Vec<String>,
    /// The current session, if any. Only a thread that holds the GIL locks this mutex. A fork needs
    /// the GIL too, so a forked child never finds the mutex locked.
    session: Arc<Mutex<Option<ProcessLocal<Arc<Session>>>>>,
}

impl Connection {
    /// Returns this process's session with the cluster. Creates a new session at the first call,
    /// after a fork, and after a close.
    fn session(&self, py: Python<'_>) -> PyResult<(&'static ProcessRuntime, Arc<Session>)> {
        let process = ProcessRuntime::get(py)?;
        let mut slot = lock(&self.session);
        let current = slot.as_ref().and_then(ProcessLocal::get);
        if let Some(session) = current.filter(|session| session.close_task.get().is_none()) {
            return Ok((process, Arc::clone(session)));
        }
        let session = Arc::new(Session {
            config: Config::clone(&self.config)
                .label(format!("Python, pid {}", std::process::id())),
            call_timeout: self.call_timeout,
            client: OnceCell::new(),
            bucket_url: OnceCell::new(),
            has_unsynced_puts: AtomicBool::new(false),
            close_task: OnceLock::new(),
        });
        process.register_session(&session);
        *slot = Some(ProcessLocal::new(Arc::clone(&session)));
        Ok((process, session))
    }

    fn wrap_client_future_for_python<T: IntoPythonResult, F: Future<Output = Result<T>> + Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Call> {
        let (process, session) = self.session(py)?;
        let url_paths = self.url_paths.clone();
        Ok(Call::new(process, async move {
            let client = session.client().await?;
            for path in url_paths {
                let bucket_url = session.bucket_url.get_or_try_init(|| client.bucket_url()).await?;
                if let Some(bucket_url) = bucket_url {
                    check_url_path(&client, bucket_url, &path).await?;
                }
            }
            work(client).await
        }))
    }

    /// Converts Python's put options to the library's. If the put doesn't sync, records that
    /// closing the session must sync.
    fn prepare_write_options(&self, py: Python<'_>, options: PutOptions) -> PyResult<WriteOptions> {
        let PutOptions { if_absent, if_version, sync } = options;
        let if_version = if_version.map(|version| version.parse()).transpose();
        let if_version =
            if_version.map_err(|e| PyValueError::new_err(format!("{e}: use Meta.version")))?;
        if !sync {
            self.session(py)?.1.has_unsynced_puts.store(true, Relaxed);
        }
        Ok(WriteOptions { if_absent, if_version, sync })
    }
}

/// Opens the file at `path`, and returns the bytes in `span`. If `span` has more than
/// [`EAGER_READ_BYTES_MAX`] bytes, returns a `Reader` for the file instead. The `Reader` can
/// read directly into Python's memory, which saves a copy.
async fn read_bytes_or_open_reader(
    client: &Client,
    path: &str,
    span: SliceBounds,
    process: &'static ProcessRuntime,
) -> Result<Box<dyn IntoPythonResult>> {
    let reader = client.reader(path).await?;
    let range = span.to_byte_range(reader.meta().size);
    if range.end - range.start > EAGER_READ_BYTES_MAX {
        return Ok(Box::new(Reader::new(process, reader)));
    }
    Ok(Box::new(reader.read_at(range).await?))
}

/// Reads several byte ranges of one file concurrently. Each element of `spans` has an index, which
/// is returned with that range's result, so that the caller can restore the order.
async fn get_ranges(
    client: &Client,
    path: String,
    spans: Vec<(usize, SliceBounds)>,
    reads: &Semaphore,
) -> Vec<(usize, Result<Bytes>)> {
    let reader = &client.reader(&path).await.map_err(CallError::from);
    let read = async |(index, span): (usize, SliceBounds)| {
        let _permit = reads.acquire().await;
        let bytes = match reader {
            Ok(reader) => {
                reader.read_at(span.to_byte_range(reader.meta().size)).await.map_err(Into::into)
            }
            Err(e) => Err(e.clone()),
        };
        (index, bytes)
    };
    let all: Vec<_> = spans.into_iter().map(read).collect();
    stream::iter(all).buffer_unordered(CONCURRENT_TRANSFERS_MAX).collect().await
}

/// Waits for a flush or a warm of `path`, but not longer than `timeout`.
async fn wait_at_most<T>(
    timeout: Option<Duration>,
    path: &str,
    work: impl Future<Output = ebbtide::Result<T>>,
) -> Result<T> {
    let timeout = timeout.unwrap_or(Duration::MAX);
    let Ok(result) = tokio::time::timeout(timeout, work).await else {
        let text =
            format!("{path}: not done after {timeout:?}; the cluster goes on: see `ebb status`");
        return Err(CallError::Os(libc::ETIMEDOUT, text));
    };
    Ok(result?)
}

/// The methods that Python calls. The Python class `ebbtide.Client` documents each of them.
#[pymethods]
impl Connection {
    #[new]
    fn new(
        access: ClusterAddressesAndSecret,
        call_timeout: Duration,
        cache_dir: Option<PathBuf>,
        cache_size: Option<u64>,
        memory: Option<u64>,
    ) -> PyResult<Self> {
        let ClusterAddressesAndSecret { servers, is_token, secret, token_file } = access;
        let config = if is_token {
            // Prefer the token file, but fall back to the token's text: a worker process on another
            // machine may lack the file.
            token_file
                .and_then(|file| Config::with_token_file(&servers, file).ok())
                .map_or_else(|| Config::with_token(&servers, &secret), Ok)
        } else {
            Config::with_key(&servers, &secret)
        };
        let mut config = config.map_err(CallError::from)?.timeout(call_timeout);
        if let Some(dir) = cache_dir {
            config = config.local_cache(dir, cache_size).map_err(CallError::from)?;
        }
        if let Some(bytes) = memory {
            config = config.memory(bytes).map_err(CallError::from)?;
        }
        Ok(Self {
            config: Arc::new(config),
            call_timeout,
            url_paths: Vec::new(),
            session: Arc::default(),
        })
    }

    /// Returns the same connection, for a call whose arguments include URLs with these paths.
    fn with_urls(&self, url_paths: Vec<String>) -> Self {
        let (config, session) = (Arc::clone(&self.config), Arc::clone(&self.session));
        Self { config, call_timeout: self.call_timeout, url_paths, session }
    }

    fn connect(&self, py: Python<'_>) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async |_| Ok(()))
    }

    /// Prepares closing the session with the cluster. Python runs the returned `Call`. Returns
    /// `None` if this process has had no session.
    fn close(&self, py: Python<'_>) -> PyResult<Option<Call>> {
        let session = lock(&self.session).as_ref().and_then(ProcessLocal::get).cloned();
        let Some(session) = session else { return Ok(None) };
        Ok(Some(Call::new(ProcessRuntime::get(py)?, async move { session.close().await })))
    }

    /// Returns the fields of Python's `LocalCacheStats`. They are 0 until this process connects.
    fn local_cache_stats(&self) -> (u64, u64, u64, u64, u64, Option<String>) {
        let session = lock(&self.session).as_ref().and_then(ProcessLocal::get).cloned();
        let stats = session.and_then(|session| session.client.get()?.local_cache_stats());
        let s = stats.unwrap_or_default();
        (s.hits, s.misses, s.hit_bytes, s.stored_bytes, s.skipped_bytes, s.last_problem)
    }

    fn sync(&self, py: Python<'_>) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async |client| Ok(client.sync().await?))
    }

    fn put(
        &self,
        py: Python<'_>,
        path: String,
        parts: Vec<PyBuffer<u8>>,
        options: PutOptions,
    ) -> PyResult<Call> {
        let options = self.prepare_write_options(py, options)?;
        let (mut buffers, transferred) = (BorrowedPythonBuffers::default(), ByteCounter::default());
        let parts = parts.into_iter().map(|part| buffers.add_input_buffer(part));
        let (parts, counter) = (parts.collect::<PyResult<Vec<_>>>()?, Arc::clone(&transferred));
        let call = self.wrap_client_future_for_python(py, async move |client| {
            let parts: Vec<_> = parts.iter().map(PythonInputBuffer::bytes).collect();
            Ok(client.put_parts(&path, &parts, options, |n| counter.store(n, Relaxed)).await?)
        });
        Ok(call?.with_borrowed_buffers(buffers, transferred))
    }

    /// Prepares writing several files, followed by one sync that makes them all durable. Python
    /// runs the returned `Call`.
    fn put_many(&self, py: Python<'_>, files: Vec<(String, PyBuffer<u8>)>) -> PyResult<Call> {
        let (mut buffers, transferred) = (BorrowedPythonBuffers::default(), ByteCounter::default());
        let files =
            files.into_iter().map(|(path, data)| Ok((path, buffers.add_input_buffer(data)?)));
        let (files, counter) = (files.collect::<PyResult<Vec<_>>>()?, Arc::clone(&transferred));
        let call = self.wrap_client_future_for_python(py, async move |client| {
            let files: Vec<_> = files.iter().map(|(path, data)| (path, data.bytes())).collect();
            let remaining = &Mutex::new(files.into_iter());
            let next = || lock(remaining).next();
            let putter = async || {
                while let Some((path, data)) = next() {
                    client
                        .put_parts(
                            path,
                            &[data],
                            WriteOptions { sync: false, ..WriteOptions::default() },
                            |_| (),
                        )
                        .await?;
                    counter.fetch_add(data.len() as u64, Relaxed);
                }
                Ok(())
            };
            let putters: Vec<_> = (0..CONCURRENT_TRANSFERS_MAX / 4).map(|_| putter()).collect();
            let put: Result<()> = join_all(putters).await.into_iter().collect();
            put.and(client.sync().await.map_err(CallError::from))
        });
        Ok(call?.with_borrowed_buffers(buffers, transferred))
    }

    fn get(
        &self,
        py: Python<'_>,
        path: String,
        start: Option<i64>,
        end: Option<i64>,
    ) -> PyResult<Call> {
        let (process, span) = (ProcessRuntime::get(py)?, SliceBounds(start, end));
        self.wrap_client_future_for_python(py, async move |client| {
            read_bytes_or_open_reader(&client, &path, span, process).await
        })
    }

    /// Prepares reading several byte ranges of files. Python runs the returned `Call`, and gets a
    /// list with a `bytes` or an exception object for each range.
    fn get_many(
        &self,
        py: Python<'_>,
        ranges: Vec<(String, Option<i64>, Option<i64>)>,
    ) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            if ranges.iter().all(|(_, start, end)| start.is_none() && end.is_none()) {
                let paths: Vec<String> = ranges.into_iter().map(|(path, ..)| path).collect();
                let all = client.get_many(&paths).await.into_iter();
                return Ok(all.map(|got| got.map_err(CallError::from)).collect::<Vec<_>>());
            }
            let mut files = BTreeMap::<_, Vec<_>>::new();
            for (index, (path, start, end)) in ranges.into_iter().enumerate() {
                files.entry(path).or_default().push((index, SliceBounds(start, end)));
            }
            let reads = Semaphore::new(CONCURRENT_TRANSFERS_MAX);
            let each =
                stream::iter(files).map(|(path, spans)| get_ranges(&client, path, spans, &reads));
            let mut all = each.buffer_unordered(CONCURRENT_TRANSFERS_MAX).concat().await;
            all.sort_unstable_by_key(|(index, _)| *index);
            Ok(all.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>())
        })
    }

    fn get_and_delete(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.get_and_delete(&path).await?)
        })
    }

    fn reader(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        let process = ProcessRuntime::get(py)?;
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(Reader::new(process, client.reader(&path).await?))
        })
    }

    fn writer(&self, py: Python<'_>, path: String, options: PutOptions) -> PyResult<Call> {
        let (process, options) =
            (ProcessRuntime::get(py)?, self.prepare_write_options(py, options)?);
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(Writer::new(process, client.writer_with(&path, options).await?))
        })
    }

    fn stat(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| Ok(client.stat(&path).await?))
    }

    fn wait_for(&self, py: Python<'_>, path: String, timeout: Option<Duration>) -> PyResult<Call> {
        let timeout = timeout.unwrap_or(Duration::MAX);
        self.wrap_client_future_for_python(py, async move |client| {
            match client.wait_for(&path, timeout).await {
                Err(e) if e.kind() == ErrorKind::NotFound => Err(CallError::Os(
                    libc::ETIMEDOUT,
                    format!("{path}: not there after {timeout:?}"),
                )),
                found => Ok(found?),
            }
        })
    }

    fn list(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.list(&path).try_collect::<Vec<_>>().await?)
        })
    }

    fn walk(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.walk(&path).try_collect::<Vec<_>>().await?)
        })
    }

    fn create_dir(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.create_dir(&path).await?)
        })
    }

    fn flush(&self, py: Python<'_>, path: String, timeout: Option<Duration>) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            wait_at_most(timeout, &path, client.flush(&path)).await
        })
    }

    fn warm(&self, py: Python<'_>, path: String, timeout: Option<Duration>) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            wait_at_most(timeout, &path, client.warm(&path)).await
        })
    }

    fn keep_warm(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.keep_warm(&path).await?)
        })
    }

    fn stop_keeping_warm(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.stop_keeping_warm(&path).await?)
        })
    }

    fn delete(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| Ok(client.delete(&path).await?))
    }

    fn delete_dir(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.delete_dir(&path).await?)
        })
    }

    fn delete_all(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.delete_all(&path).await?)
        })
    }

    fn rename(
        &self,
        py: Python<'_>,
        source: String,
        target: String,
        if_absent: bool,
    ) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.rename_with(&source, &target, if_absent).await?)
        })
    }

    fn copy(
        &self,
        py: Python<'_>,
        source: String,
        target: String,
        options: PutOptions,
    ) -> PyResult<Call> {
        let options = self.prepare_write_options(py, options)?;
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.copy(&source, &target, options).await?)
        })
    }

    /// Prepares creating a job: a directory of temporary files that is removed when its program
    /// ends. Python runs the returned `Call`, and gets the directory's path.
    fn begin_job(&self, py: Python<'_>, label: String, hints: JobResourceHints) -> PyResult<Call> {
        let JobResourceHints { latency_sensitive, concurrency, capacity_bytes, peak_bytes_per_s } =
            hints;
        let hints = JobHints { latency_sensitive, concurrency, capacity_bytes, peak_bytes_per_s };
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.begin_job(&label, hints).await?.dir().to_owned())
        })
    }

    fn keep(&self, py: Python<'_>, job: String, source: String, target: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.job_at(&job)?.keep(&source, &target).await?)
        })
    }

    fn end_job(&self, py: Python<'_>, job: String) -> PyResult<Call> {
        self.wrap_client_future_for_python(py, async move |client| {
            Ok(client.job_at(&job)?.end().await?)
        })
    }
}
