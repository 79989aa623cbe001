//! Staging: writes a received body to a complete, synced file that has no key yet.
//!
//! Header and body are written under `tmp/` and synced. The holder of the key's lock then commits
//! the file by a rename. Files that are never committed are deleted, immediately or at the next
//! start. Memory is bounded: small bodies are written at once, larger ones through a short queue to
//! a blocking thread. A body with a wrong length or checksum is refused before a client can read
//! it.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use ebb_dataplane_protocol::disk::disk_bytes_to_keep_free;
use futures::StreamExt;
use md5::{Digest, Md5};
use s3s::{
    S3Result, TrailingHeaders,
    checksum::ChecksumHasher,
    crypto::Checksum as _,
    dto::{Checksum, StreamingBlob},
    s3_error,
};
use tokio::sync::{Semaphore, mpsc};

use super::{
    durable::run_blocking,
    format::{self, ObjectFileHeader},
    logged_internal_error,
};

/// Maximum size of a request body that is collected in memory and written at once. Larger bodies,
/// and bodies of unknown length, are streamed to the file.
const BUFFERED_BODY_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum number of received segments of one request body that wait for the thread that writes
/// them to disk.
const QUEUED_BODY_SEGMENTS_MAX: usize = 8;
/// Maximum number of large request bodies per bucket that are streamed to disk at the same time.
/// Each occupies one of tokio's 512 blocking threads, and the rest must stay free for other work.
const STREAMED_BODIES_MAX: usize = 64;
/// How long the server waits for the next segment of a request body before it fails the request.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Objects up to this size in bytes are written even if the disk is nearly full. So a cluster can
/// still renew its owner object, the small S3 object that says which cluster owns the bucket.
const DISK_FULL_EXEMPT_BODY_BYTES_MAX: u64 = 4096;
const COPY_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum size in bytes of the body of one PUT or one multipart part: 5 GiB, as in AWS S3.
pub(super) const BODY_BYTES_MAX: u64 = 5 * 1024 * 1024 * 1024;

/// A file without its final name. Deleted when dropped without a commit. It is complete and synced
/// once it has left its [`StagedFileWriter`].
pub(super) struct StagedFile {
    path: PathBuf,
    pub(super) header: ObjectFileHeader,
    is_committed: bool,
}

impl StagedFile {
    /// Renames the temporary file to its final path. The rename is durable only after the next
    /// fsync of the folder of `to`.
    pub(super) fn rename_into_place(mut self, to: &Path) -> io::Result<ObjectFileHeader> {
        fs::rename(&self.path, to)?;
        self.is_committed = true;
        Ok(self.header.clone())
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.is_committed {
            // If this fails, the next start removes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The length and checksums that the client has declared for a request body. The received bytes are
/// verified against them.
#[derive(Default)]
pub(super) struct ExpectedBodyLengthAndChecksums {
    pub(super) length: Option<i64>,
    pub(super) md5: Option<String>,
    pub(super) checksum: Checksum,
    pub(super) trailers: Option<TrailingHeaders>,
    /// The names of the trailers that the request announces, in lower case
    /// ([`announced_trailers`]).
    pub(super) trailer_names: String,
}

/// Returns the value of the header `x-amz-trailer`, in lower case.
pub(super) fn announced_trailers(headers: &hyper::HeaderMap) -> String {
    let values = headers.get_all("x-amz-trailer").iter().filter_map(|value| value.to_str().ok());
    values.collect::<Vec<_>>().join(",").to_ascii_lowercase()
}

/// A source of bytes for an object that is built from existing files, by a copy or by completing a
/// multipart upload.
pub(super) enum CopyBodySource {
    /// A range of a file's bytes.
    Range(File, std::ops::Range<u64>),
    /// The body of an uploaded part. The header of the part's file must have this etag and size.
    Part { path: PathBuf, etag: std::sync::Arc<str>, size: u64 },
}

impl CopyBodySource {
    fn open_file_and_body_range(self) -> io::Result<(File, std::ops::Range<u64>)> {
        match self {
            CopyBodySource::Range(file, range) => Ok((file, range)),
            CopyBodySource::Part { path, etag, size } => {
                let file = File::open(path)?;
                match format::read_header_and_body_offset(&file) {
                    Ok((head, offset)) if *head.etag == *etag && head.size == size => {
                        Ok((file, offset..offset + size))
                    }
                    Ok(_) => Err(io::Error::other("the part's file is not the uploaded one")),
                    Err(e) => Err(io::Error::other(e)),
                }
            }
        }
    }
}

/// A bucket's `tmp/` folder, in which object files are written before they are renamed into place.
pub(super) struct StagingDir {
    dir: PathBuf,
    next_temp_file_number: AtomicU64,
    streamed_body_permits: Semaphore,
}

/// Writes the body of a temporary object file, and computes its checksums. Deletes the file if
/// dropped before `finish_with_md5_and_checksums`.
struct StagedFileWriter {
    staged: StagedFile,
    file: File,
    body_offset: u64,
    written_body_bytes: u64,
    md5: Md5,
    checksums: ChecksumHasher,
}

impl StagedFileWriter {
    fn create(
        path: PathBuf,
        header: ObjectFileHeader,
        checksums: ChecksumHasher,
    ) -> io::Result<Self> {
        let body_offset = u64::from(format::body_offset_for_header(&header)?);
        let mut file = File::options().read(true).write(true).create_new(true).open(&path)?;
        file.seek(SeekFrom::Start(body_offset))?;
        let staged = StagedFile { path, header, is_committed: false };
        Ok(Self { staged, file, body_offset, written_body_bytes: 0, md5: Md5::new(), checksums })
    }

    fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        self.check_free_space(piece.len() as u64)?;
        self.file.write_all(piece)?;
        self.md5.update(piece);
        self.checksums.update(piece);
        self.written_body_bytes += piece.len() as u64;
        Ok(())
    }

    /// Fails if writing `bytes` would leave the disk too full, because the metadata server may
    /// share this disk.
    ///
    /// The metadata leader refuses new files when the free space falls below a reserve
    /// (`disk_bytes_to_keep_free`). This server fails only below half of that reserve, so flushes
    /// of existing files can still finish.
    fn check_free_space(&self, bytes: u64) -> io::Result<()> {
        if self.written_body_bytes + bytes <= DISK_FULL_EXEMPT_BODY_BYTES_MAX {
            return Ok(());
        }
        let disk = nix::sys::statvfs::fstatvfs(&self.file)?;
        let reserve = disk_bytes_to_keep_free(disk.blocks() * disk.fragment_size());
        if disk.blocks_available() * disk.fragment_size() < bytes + reserve / 2 {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
        }
        Ok(())
    }

    /// Writes the header and syncs the file. The etag is the body's MD5, unless the header has one.
    fn finish_with_md5_and_checksums(mut self) -> io::Result<(StagedFile, [u8; 16], Checksum)> {
        let digest: [u8; 16] = self.md5.finalize().into();
        let head = &mut self.staged.header;
        if head.etag.is_empty() {
            head.etag = hex::encode(digest);
        }
        head.size = self.written_body_bytes;
        let offset = u32::try_from(self.body_offset).map_err(io::Error::other)?;
        self.file.write_all_at(&format::encode_header(head, offset)?, 0)?;
        self.file.sync_data()?;
        Ok((self.staged, digest, self.checksums.finalize()))
    }
}

impl StagingDir {
    /// Opens the folder and removes the files that a crash left behind.
    pub(super) fn open(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        let mut swept = 0;
        for entry in fs::read_dir(&dir)? {
            fs::remove_file(entry?.path())?;
            swept += 1;
        }
        if swept > 0 {
            tracing::info!(swept, dir = %dir.display(), "removed unfinished files after a crash");
        }
        Ok(Self {
            dir,
            next_temp_file_number: AtomicU64::new(0),
            streamed_body_permits: Semaphore::new(STREAMED_BODIES_MAX),
        })
    }

    fn next_temp_file_path(&self) -> PathBuf {
        self.dir.join(self.next_temp_file_number.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// Writes a request body to a synced temporary file, and verifies its declared length and
    /// checksums.
    pub(super) async fn stage_request_body(
        &self,
        head: ObjectFileHeader,
        body: Option<StreamingBlob>,
        declared: ExpectedBodyLengthAndChecksums,
    ) -> S3Result<StagedFile> {
        let expected = match declared.length.map(u64::try_from) {
            None => None,
            Some(Ok(n)) if n <= BODY_BYTES_MAX => Some(n),
            Some(Ok(_)) => return Err(s3_error!(EntityTooLarge)),
            Some(Err(_)) => return Err(s3_error!(InvalidArgument, "negative length")),
        };
        let checksums = hasher_for(&declared);
        let path = self.next_temp_file_path();
        let (staged, digest, sums) = match expected {
            Some(n) if n <= BUFFERED_BODY_BYTES_MAX => {
                let mut pieces: Vec<Bytes> = Vec::new();
                let mut size = 0;
                if let Some(mut body) = body {
                    while let Some(piece) = next_body_segment(&mut body).await? {
                        size += piece.len() as u64;
                        if size > n {
                            return Err(s3_error!(IncompleteBody, "body longer than declared"));
                        }
                        pieces.push(piece);
                    }
                }
                check_length(size, expected)?;
                run_blocking(move || {
                    let mut writer = StagedFileWriter::create(path, head, checksums)?;
                    pieces.iter().try_for_each(|piece| writer.write(piece))?;
                    writer.finish_with_md5_and_checksums()
                })
                .await
                .map_err(|e| logged_internal_error("write an object", e))?
            }
            _ => self.stream_body_to_file(path, head, body, expected, checksums).await?,
        };
        verify_checksums(&declared, &digest, &sums)?;
        Ok(staged)
    }

    async fn stream_body_to_file(
        &self,
        path: PathBuf,
        head: ObjectFileHeader,
        body: Option<StreamingBlob>,
        expected: Option<u64>,
        checksums: ChecksumHasher,
    ) -> S3Result<(StagedFile, [u8; 16], Checksum)> {
        let _permit = self
            .streamed_body_permits
            .acquire()
            .await
            .map_err(|e| logged_internal_error("take in a body", io::Error::other(e)))?;
        let (queue, mut pieces) = mpsc::channel::<Bytes>(QUEUED_BODY_SEGMENTS_MAX);
        // This channel signals that the whole body has arrived. If the queue closes without the
        // signal, the writer discards the file.
        let (whole, is_whole) = std::sync::mpsc::channel::<()>();
        let writing = tokio::spawn(run_blocking(move || {
            let mut writer = StagedFileWriter::create(path, head, checksums)?;
            while let Some(piece) = pieces.blocking_recv() {
                writer.write(&piece)?;
            }
            match is_whole.try_recv() {
                Ok(()) => writer.finish_with_md5_and_checksums().map(Some),
                Err(_) => Ok(None),
            }
        }));
        let failure = queue_body(body, expected, &queue).await.err();
        if failure.is_none() {
            let _ = whole.send(());
        }
        drop((queue, whole));
        let written = writing.await.map_err(io::Error::other).and_then(|r| r);
        match (failure, written) {
            (Some(failure), Ok(_)) => Err(failure),
            (_, Err(e)) => Err(logged_internal_error("write an object", e)),
            (None, Ok(Some(done))) => Ok(done),
            (None, Ok(None)) => {
                Err(logged_internal_error("write an object", io::Error::other("incomplete")))
            }
        }
    }

    /// Creates a synced temporary file with a header and an empty body.
    pub(super) async fn stage_empty_object(&self, head: ObjectFileHeader) -> S3Result<StagedFile> {
        let declared = ExpectedBodyLengthAndChecksums { length: Some(0), ..Default::default() };
        self.stage_request_body(head, None, declared).await
    }

    /// Concatenates ranges of existing files into a synced temporary file.
    ///
    /// If `hash` is true, computes the MD5 of the result, which becomes the etag. Otherwise the
    /// caller must have set `head.etag`, and the kernel copies the bytes.
    pub(super) async fn copy_sources_to_staged_file(
        &self,
        head: ObjectFileHeader,
        sources: Vec<CopyBodySource>,
        hash: bool,
    ) -> S3Result<StagedFile> {
        let path = self.next_temp_file_path();
        let work = move || {
            let mut writer = StagedFileWriter::create(path, head, ChecksumHasher::default())?;
            for source in sources {
                // Opens one source at a time: there may be ten thousand parts.
                let (mut source, range) = source.open_file_and_body_range()?;
                let length = range.end.saturating_sub(range.start);
                source.seek(SeekFrom::Start(range.start))?;
                let mut part = source.take(length);
                let copied = if hash {
                    copy_hashed(&mut part, &mut writer)?
                } else {
                    writer.check_free_space(length)?;
                    // Uses copy_file_range if the file system supports it.
                    let n = io::copy(&mut part, &mut writer.file)?;
                    writer.written_body_bytes += n;
                    n
                };
                if copied != length {
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "source too short"));
                }
            }
            Ok(writer.finish_with_md5_and_checksums()?.0)
        };
        run_blocking(work).await.map_err(|e| logged_internal_error("assemble an object", e))
    }
}

fn copy_hashed(from: &mut impl Read, to: &mut StagedFileWriter) -> io::Result<u64> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut copied = 0;
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(copied),
            n => {
                to.write(&buffer[..n])?;
                copied += n as u64;
            }
        }
    }
}

/// Passes the segments of a request body to its writer, and checks the body's length.
async fn queue_body(
    body: Option<StreamingBlob>,
    expected: Option<u64>,
    queue: &mpsc::Sender<Bytes>,
) -> S3Result<()> {
    let Some(mut body) = body else { return check_length(0, expected) };
    let mut size = 0;
    while let Some(piece) = next_body_segment(&mut body).await? {
        size += piece.len() as u64;
        if size > expected.unwrap_or(BODY_BYTES_MAX) {
            return Err(s3_error!(IncompleteBody, "body longer than declared"));
        }
        if queue.send(piece).await.is_err() {
            // The writer failed; the caller returns its error.
            break;
        }
    }
    check_length(size, expected)
}

/// Returns the next segment of a request body; `None` at its end.
async fn next_body_segment(body: &mut StreamingBlob) -> S3Result<Option<Bytes>> {
    match tokio::time::timeout(BODY_IDLE_TIMEOUT, body.next()).await {
        Ok(None) => Ok(None),
        Ok(Some(Ok(piece))) => Ok(Some(piece)),
        Ok(Some(Err(e))) => Err(s3_error!(IncompleteBody, "the body ended early: {e}")),
        Err(_) => Err(s3_error!(RequestTimeout, "the rest of the body did not arrive in time")),
    }
}

fn check_length(size: u64, expected: Option<u64>) -> S3Result<()> {
    match expected {
        Some(n) if n != size => {
            Err(s3_error!(IncompleteBody, "the body has {size} bytes, not {n} as declared"))
        }
        _ => Ok(()),
    }
}

const CHECKSUM_HEADERS: [&str; 5] = [
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];

/// Returns a hasher for the checksums that the request has in headers, or announces as trailers.
fn hasher_for(declared: &ExpectedBodyLengthAndChecksums) -> ChecksumHasher {
    let claimed = &declared.checksum;
    let is_wanted = |in_header: &Option<String>, name: &str| {
        in_header.is_some() || declared.trailer_names.split(',').any(|given| given.trim() == name)
    };
    let [crc32, crc32c, crc64nvme, sha1, sha256] = CHECKSUM_HEADERS;
    ChecksumHasher {
        crc32: is_wanted(&claimed.checksum_crc32, crc32).then(s3s::crypto::Crc32::new),
        crc32c: is_wanted(&claimed.checksum_crc32c, crc32c).then(s3s::crypto::Crc32c::new),
        crc64nvme: is_wanted(&claimed.checksum_crc64nvme, crc64nvme)
            .then(s3s::crypto::Crc64Nvme::new),
        sha1: is_wanted(&claimed.checksum_sha1, sha1).then(s3s::crypto::Sha1::new),
        sha256: is_wanted(&claimed.checksum_sha256, sha256).then(s3s::crypto::Sha256::new),
        ..ChecksumHasher::default()
    }
}

fn verify_checksums(
    declared: &ExpectedBodyLengthAndChecksums,
    digest: &[u8; 16],
    sums: &Checksum,
) -> S3Result<()> {
    if let Some(claimed) = &declared.md5
        && *claimed != BASE64.encode(digest)
    {
        return Err(s3_error!(BadDigest, "the body does not match its Content-MD5"));
    }
    let claimed = &declared.checksum;
    let computed = [
        (&claimed.checksum_crc32, &sums.checksum_crc32),
        (&claimed.checksum_crc32c, &sums.checksum_crc32c),
        (&claimed.checksum_crc64nvme, &sums.checksum_crc64nvme),
        (&claimed.checksum_sha1, &sums.checksum_sha1),
        (&claimed.checksum_sha256, &sums.checksum_sha256),
    ];
    let trailers = declared.trailers.as_ref().and_then(TrailingHeaders::take);
    for (name, (in_head, sum)) in CHECKSUM_HEADERS.iter().zip(computed) {
        let in_trailer =
            trailers.as_ref().and_then(|t| t.get(*name)).and_then(|value| value.to_str().ok());
        for claim in [in_head.as_deref(), in_trailer].into_iter().flatten() {
            // A trailer that wasn't announced has no computed checksum, and is refused, too.
            if sum.as_deref() != Some(claim) {
                return Err(s3_error!(BadDigest, "the body does not match its {name}"));
            }
        }
    }
    Ok(())
}
