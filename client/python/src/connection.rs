//! A connection that each process makes for itself, at its first call, and its verbs.

use crate::call::{Call, Moved, Output};
use crate::failure::{Failure, Result};
use crate::file::{Reader, Span, Writer};
use crate::process::{Ours, Process, lock};
use crate::raw::{Lender, Source};
use ebbtide::{Bytes, Client, Config, ErrorKind, JobHints, Put, Secret};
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

/// Files, and ranges, that one call reads or writes at a time.
const AT_ONCE: usize = 64;
/// `get` returns up to so many bytes in one step. For more it returns the open file.
const ONE_STEP_MAX: u64 = 1 << 20;
/// How long a connect waits for a cluster, unless the timeout is shorter.
const CONNECT_PATIENCE: Duration = Duration::from_secs(10);
/// How long a close waits for the end of the session. The session expires anyway.
const CLOSE_PATIENCE: Duration = Duration::from_secs(5);

/// The servers, whether the secret is a token, the secret, and the token's file.
type Found = (String, bool, String, Option<PathBuf>);

/// Finds the cluster and the secret. The environment supplies the arguments that are `None`.
#[pyfunction]
pub(crate) fn find(
    cluster: Option<String>,
    directory: Option<PathBuf>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
) -> PyResult<Found> {
    let lookup = ebbtide::Lookup { cluster, directory, token, token_file, key_file };
    let config = Config::find(lookup).map_err(Failure::from)?;
    Ok(match config.secret() {
        Secret::Key(key) => (config.servers(), false, key, None),
        Secret::Token(token, file) => (config.servers(), true, token, file),
    })
}

/// One session, in one process.
pub(crate) struct Link {
    config: Config,
    patience: Duration,
    client: OnceCell<Client>,
    /// Whether a put has returned before its name was durable.
    has_unsynced: AtomicBool,
    closing: OnceLock<Shared<BoxFuture<'static, Result<()>>>>,
}

impl Link {
    async fn client(&self) -> Result<Client> {
        let connect = async || {
            if self.closing.get().is_some() {
                return Err(Failure::Os(libc::ECANCELED, "the client was closed".into()));
            }
            let patience = self.patience.min(CONNECT_PATIENCE);
            let connect = Client::connect(self.config.clone());
            let Ok(connected) = tokio::time::timeout(patience, connect).await else {
                let servers = self.config.servers();
                let text = format!(
                    "{servers}: no reply in {patience:?}; is the cluster running? (`ebb status`)"
                );
                return Err(Failure::Os(libc::ECONNREFUSED, text));
            };
            Ok(connected?)
        };
        self.client.get_or_try_init(connect).await.cloned()
    }

    /// Makes all puts durable, and ends the session. A task does that, and all callers wait for it:
    /// SIGTERM may stop the thread of the first.
    pub(crate) async fn close(self: &Arc<Self>) -> Result<()> {
        let link = Arc::clone(self);
        let close = async move {
            // This waits for a connect that another thread has begun.
            let connected = link.client.get_or_try_init(async || Err(()));
            let Ok(Ok(client)) = tokio::time::timeout(CLOSE_PATIENCE, connected).await else {
                return Ok(());
            };
            let synced = if link.has_unsynced.load(Relaxed) { client.sync().await } else { Ok(()) };
            // No put depends on this any more.
            let _ = tokio::time::timeout(CLOSE_PATIENCE, client.disconnect()).await;
            Ok(synced?)
        };
        let task = || tokio::spawn(close).map(|ended| ended.unwrap_or(Err(Failure::Panic)));
        self.closing.get_or_init(|| task().boxed().shared()).clone().await
    }
}

/// The arguments `if_absent`, `if_version` and `sync`.
type How = (bool, Option<String>, bool);

#[pyclass(frozen, module = "ebbtide._native")]
pub(crate) struct Connection {
    config: Config,
    patience: Duration,
    /// Locked only with the GIL, so never at a fork.
    link: Mutex<Option<Ours<Arc<Link>>>>,
}

impl Connection {
    fn link(&self, py: Python<'_>) -> PyResult<(&'static Process, Arc<Link>)> {
        let process = Process::get(py)?;
        let mut slot = lock(&self.link);
        let ours = slot.as_ref().and_then(Ours::get);
        if let Some(link) = ours.filter(|link| link.closing.get().is_none()) {
            return Ok((process, Arc::clone(link)));
        }
        let link = Arc::new(Link {
            config: self.config.clone().label(format!("Python, pid {}", std::process::id())),
            patience: self.patience,
            client: OnceCell::new(),
            has_unsynced: AtomicBool::new(false),
            closing: OnceLock::new(),
        });
        process.add(&link);
        *slot = Some(Ours::new(Arc::clone(&link)));
        Ok((process, link))
    }

    fn call<T: Output, F: Future<Output = Result<T>> + Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(Client) -> F + Send + 'static,
    ) -> PyResult<Call> {
        let (process, link) = self.link(py)?;
        Ok(Call::new(process, async move { work(link.client().await?).await }))
    }

    fn how(&self, py: Python<'_>, (if_absent, version, sync): How) -> PyResult<Put> {
        let if_version = version.map(|version| version.parse()).transpose();
        let if_version =
            if_version.map_err(|e| PyValueError::new_err(format!("{e}: use Meta.version")))?;
        if !sync {
            self.link(py)?.1.has_unsynced.store(true, Relaxed);
        }
        Ok(Put { if_absent, if_version, sync })
    }
}

/// A small range at once, else the open file.
async fn get(
    client: &Client,
    path: &str,
    span: Span,
    process: &'static Process,
) -> Result<Box<dyn Output>> {
    let reader = client.reader(path).await?;
    let range = span.within(reader.meta().size);
    if range.end - range.start > ONE_STEP_MAX {
        return Ok(Box::new(Reader::new(process, reader)));
    }
    Ok(Box::new(reader.read_at(range).await?))
}

/// The ranges of one file, each with its place in the result.
async fn get_ranges(
    client: &Client,
    (path, spans): (String, Vec<(usize, Span)>),
    reads: &Semaphore,
) -> Vec<(usize, Result<Bytes>)> {
    let reader = &client.reader(&path).await.map_err(Failure::from);
    let read = async |(place, span): (usize, Span)| {
        let _one = reads.acquire().await;
        let bytes = match reader {
            Ok(reader) => reader.read_at(span.within(reader.meta().size)).await.map_err(Into::into),
            Err(e) => Err(e.clone()),
        };
        (place, bytes)
    };
    let all: Vec<_> = spans.into_iter().map(read).collect();
    stream::iter(all).buffer_unordered(AT_ONCE).collect().await
}

/// `ebbtide.Client` documents the verbs.
#[pymethods]
impl Connection {
    #[new]
    fn new(found: Found, timeout: Duration) -> PyResult<Self> {
        let config = match found {
            (servers, false, key, _) => Config::with_key(&servers, &key),
            // A worker on another machine may lack the file.
            (servers, true, token, file) => file
                .and_then(|file| Config::with_token_file(&servers, file).ok())
                .map_or_else(|| Config::with_token(&servers, &token), Ok),
        };
        let config = config.map_err(Failure::from)?.patience(timeout);
        Ok(Self { config, patience: timeout, link: Mutex::default() })
    }

    fn connect(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(py, async |_| Ok(()))
    }

    /// `None` if this process has not used the connection.
    fn close(&self, py: Python<'_>) -> PyResult<Option<Call>> {
        let link = lock(&self.link).as_ref().and_then(Ours::get).cloned();
        let Some(link) = link else { return Ok(None) };
        Ok(Some(Call::new(Process::get(py)?, async move { link.close().await })))
    }

    fn sync(&self, py: Python<'_>) -> PyResult<Call> {
        self.call(py, async |client| Ok(client.sync().await?))
    }

    fn put(
        &self,
        py: Python<'_>,
        path: String,
        parts: Vec<PyBuffer<u8>>,
        how: How,
    ) -> PyResult<Call> {
        let (how, mut lender, moved) = (self.how(py, how)?, Lender::default(), Moved::default());
        let parts = parts.into_iter().map(|part| lender.source(part));
        let (parts, counted) = (parts.collect::<PyResult<Vec<_>>>()?, Arc::clone(&moved));
        let call = self.call(py, async move |client| {
            let parts: Vec<_> = parts.iter().map(Source::bytes).collect();
            Ok(client.put_parts(&path, &parts, how, |n| counted.store(n, Relaxed)).await?)
        });
        Ok(call?.transferring(lender, moved))
    }

    /// Puts several files, and then syncs once.
    fn put_many(&self, py: Python<'_>, files: Vec<(String, PyBuffer<u8>)>) -> PyResult<Call> {
        let (mut lender, moved) = (Lender::default(), Moved::default());
        let files = files.into_iter().map(|(path, data)| Ok((path, lender.source(data)?)));
        let (files, counted) = (files.collect::<PyResult<Vec<_>>>()?, Arc::clone(&moved));
        let call = self.call(py, async move |client| {
            let files: Vec<_> = files.iter().map(|(path, data)| (path, data.bytes())).collect();
            let left = &Mutex::new(files.into_iter());
            let next = || lock(left).next();
            let putter = async || {
                while let Some((path, data)) = next() {
                    client.put_parts(path, &[data], Put::default(), |_| ()).await?;
                    counted.fetch_add(data.len() as u64, Relaxed);
                }
                Ok(())
            };
            let putters: Vec<_> = (0..AT_ONCE / 4).map(|_| putter()).collect();
            let put: Result<()> = join_all(putters).await.into_iter().collect();
            put.and(client.sync().await.map_err(Failure::from))
        });
        Ok(call?.transferring(lender, moved))
    }

    fn get(
        &self,
        py: Python<'_>,
        path: String,
        start: Option<i64>,
        end: Option<i64>,
    ) -> PyResult<Call> {
        let (process, span) = (Process::get(py)?, Span(start, end));
        self.call(py, async move |client| get(&client, &path, span, process).await)
    }

    /// Each result is `bytes` or an exception.
    fn get_many(
        &self,
        py: Python<'_>,
        ranges: Vec<(String, Option<i64>, Option<i64>)>,
    ) -> PyResult<Call> {
        self.call(py, async move |client| {
            let mut files = BTreeMap::<_, Vec<_>>::new();
            for (place, (path, start, end)) in ranges.into_iter().enumerate() {
                files.entry(path).or_default().push((place, Span(start, end)));
            }
            let reads = Semaphore::new(AT_ONCE);
            let each = stream::iter(files).map(|file| get_ranges(&client, file, &reads));
            let mut all = each.buffer_unordered(AT_ONCE).concat().await;
            all.sort_unstable_by_key(|(place, _)| *place);
            Ok(all.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>())
        })
    }

    fn get_and_delete(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.get_and_delete(&path).await?))
    }

    fn reader(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        let process = Process::get(py)?;
        self.call(py, async move |client| Ok(Reader::new(process, client.reader(&path).await?)))
    }

    fn writer(&self, py: Python<'_>, path: String, how: How) -> PyResult<Call> {
        let (process, how) = (Process::get(py)?, self.how(py, how)?);
        self.call(py, async move |client| {
            Ok(Writer::new(process, client.writer_with(&path, how).await?))
        })
    }

    fn stat(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.stat(&path).await?))
    }

    fn wait_for(&self, py: Python<'_>, path: String, timeout: Option<Duration>) -> PyResult<Call> {
        let timeout = timeout.unwrap_or(Duration::MAX);
        self.call(py, async move |client| match client.wait_for(&path, timeout).await {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                Err(Failure::Os(libc::ETIMEDOUT, format!("{path}: not there after {timeout:?}")))
            }
            found => Ok(found?),
        })
    }

    fn list(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.list(&path).try_collect::<Vec<_>>().await?))
    }

    fn walk(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.walk(&path).try_collect::<Vec<_>>().await?))
    }

    fn create_dir(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.create_dir(&path).await?))
    }

    fn delete(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.delete(&path).await?))
    }

    fn delete_dir(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.delete_dir(&path).await?))
    }

    fn delete_all(&self, py: Python<'_>, path: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.delete_all(&path).await?))
    }

    fn rename(
        &self,
        py: Python<'_>,
        source: String,
        target: String,
        if_absent: bool,
    ) -> PyResult<Call> {
        self.call(py, async move |client| {
            Ok(client.rename_with(&source, &target, if_absent).await?)
        })
    }

    fn copy(&self, py: Python<'_>, source: String, target: String, how: How) -> PyResult<Call> {
        let how = self.how(py, how)?;
        self.call(py, async move |client| Ok(client.copy(&source, &target, how).await?))
    }

    /// The result is the job's directory.
    fn begin_job(
        &self,
        py: Python<'_>,
        label: String,
        hints: (bool, u32, u64, u64),
    ) -> PyResult<Call> {
        let (latency_sensitive, concurrency, capacity_bytes, peak_bytes_per_s) = hints;
        let hints = JobHints { latency_sensitive, concurrency, capacity_bytes, peak_bytes_per_s };
        self.call(py, async move |client| {
            Ok(client.begin_job(&label, hints).await?.dir().to_owned())
        })
    }

    fn keep(&self, py: Python<'_>, job: String, source: String, target: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.job_at(&job)?.keep(&source, &target).await?))
    }

    fn end_job(&self, py: Python<'_>, job: String) -> PyResult<Call> {
        self.call(py, async move |client| Ok(client.job_at(&job)?.end().await?))
    }
}
