//! The files that a crowd reads: their paths, their content, and the order of an epoch.

use crate::BenchError;
use crate::measure::pattern;
use ebbtide::Client;
use futures::stream::{self, StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

/// The content of all files repeats this pattern. Each file begins at another offset of it.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(pattern);
const FILES_PER_DIR: u32 = 100;
/// Number of files that are written, or first read, at the same time.
const CONCURRENT_FILES: usize = 16;
/// The content of the file that each client reads at the end.
const CHECK_FILE_CONTENT: &str = "still here";

/// What the clients do before they are idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Work {
    /// Nothing
    Idle,
    /// Each client reads the same large file
    Model,
    /// The clients together read many small files, in shuffled order
    DataSet,
}

/// The files of one run. They have numbers from 0; the model is file 0.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Files {
    dir: String,
    count: u32,
    bytes_each: u64,
}

impl Files {
    pub(super) fn new(work: Work, files: u32, bytes_each: u64) -> Result<Self, BenchError> {
        let id = getrandom::u32().map_err(|e| BenchError::Plan(format!("no random bytes: {e}")))?;
        let count = match work {
            Work::Idle => 0,
            Work::Model => 1,
            Work::DataSet => files,
        };
        Ok(Self { dir: format!(".ebb-bench-crowd-{id:08x}"), count, bytes_each })
    }

    /// The directory that has all the files.
    pub(super) fn dir(&self) -> &str {
        &self.dir
    }

    pub(super) fn path(&self, file: u32) -> String {
        format!("{}/{:05}/{file:07}", self.dir, file / FILES_PER_DIR)
    }

    /// The bytes of a file from `offset` on, until the pattern begins again.
    fn content_at(file: u32, offset: u64) -> &'static [u8] {
        &PATTERN[((u64::from(file) * 4_099 + offset) % PATTERN.len() as u64) as usize..]
    }

    /// Whether `bytes` is what the file has at `offset`.
    fn has_content(file: u32, mut offset: u64, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let expected = Self::content_at(file, offset);
            let length = expected.len().min(bytes.len());
            if bytes[..length] != expected[..length] {
                return false;
            }
            (offset, bytes) = (offset + length as u64, &bytes[length..]);
        }
        true
    }

    /// Writes all files, and waits until they are durable.
    pub(super) async fn write(&self, client: &Client) -> Result<(), BenchError> {
        client.put(&format!("{}/check", self.dir), CHECK_FILE_CONTENT).await?;
        let queued = ebbtide::WriteOptions { sync: false, ..Default::default() };
        let put = async |file: u32| {
            let (mut parts, mut offset) = (Vec::new(), 0);
            while offset < self.bytes_each {
                let part = Self::content_at(file, offset);
                let length = (part.len() as u64).min(self.bytes_each - offset);
                parts.push(&part[..length as usize]);
                offset += length;
            }
            client.put_parts(&self.path(file), &parts, queued, |_| ()).await.map(drop)
        };
        let all = stream::iter(0..self.count).map(put).buffer_unordered(CONCURRENT_FILES);
        all.try_collect::<()>().await?;
        Ok(client.sync().await?)
    }

    /// Reads each file once. The data nodes get small new files only in this way.
    pub(super) async fn warm(&self, client: &Client) -> Result<(), BenchError> {
        let all = stream::iter(0..self.count).map(|file| self.read(client, file));
        let read = all.buffer_unordered(CONCURRENT_FILES).map_ok(drop).try_collect::<()>().await;
        read.map_err(|why| BenchError::Program { program: "the first read", why })
    }

    /// Reads a file piece by piece, and checks its bytes. Returns their number.
    pub(super) async fn read(&self, client: &Client, file: u32) -> Result<u64, String> {
        let reader = client.reader(&self.path(file)).await.map_err(|e| e.to_string())?;
        let (mut length, mut is_right) = (0, true);
        let check = |piece: &[u8]| {
            is_right &= Self::has_content(file, length, piece);
            length += piece.len() as u64;
        };
        reader.read_pieces(0..u64::MAX, check).await.map_err(|e| e.to_string())?;
        self.length_if_right(file, length, is_right)
    }

    /// Reads files with one call, and checks their bytes. Returns the number of bytes of each.
    pub(super) async fn read_many(
        &self,
        client: &Client,
        files: &[u32],
    ) -> Vec<Result<u64, String>> {
        let paths: Vec<String> = files.iter().map(|file| self.path(*file)).collect();
        let mut results = Vec::new();
        for (&file, got) in files.iter().zip(client.get_many(&paths).await) {
            results.push(got.map_err(|e| e.to_string()).and_then(|bytes| {
                self.length_if_right(file, bytes.len() as u64, Self::has_content(file, 0, &bytes))
            }));
        }
        results
    }

    fn length_if_right(&self, file: u32, length: u64, is_right: bool) -> Result<u64, String> {
        match is_right && length == self.bytes_each {
            true => Ok(length),
            false => Err(format!("{}: wrong bytes", self.path(file))),
        }
    }

    /// Reads the small file that no client has read before. Returns the number of its bytes.
    pub(super) async fn read_check_file(&self, client: &Client) -> Result<u64, String> {
        let path = format!("{}/check", self.dir);
        match client.get(&path).await.map_err(|e| e.to_string())? {
            bytes if bytes == CHECK_FILE_CONTENT => Ok(bytes.len() as u64),
            _ => Err(format!("{path}: wrong bytes")),
        }
    }

    /// All files, in the order of an epoch. Each process computes the same order.
    pub(super) fn shuffled(&self, epoch: u32) -> Vec<u32> {
        let mut all: Vec<u32> = (0..self.count).collect();
        all.sort_by_cached_key(|file| {
            let mut hasher = DefaultHasher::new();
            (epoch, *file).hash(&mut hasher);
            hasher.finish()
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_another_file_or_offset_are_noticed() {
        let first = Files::content_at(7, 0);
        let bytes = [first, &Files::content_at(7, first.len() as u64)[..100]].concat();
        assert!(Files::has_content(7, 0, &bytes) && Files::has_content(7, 9, &bytes[9..]));
        assert!(!Files::has_content(8, 0, &bytes) && !Files::has_content(7, 4_096, &bytes));
    }
}
