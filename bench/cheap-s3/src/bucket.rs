//! The objects and the open multipart uploads.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use hyper::HeaderMap;
use md5::{Digest, Md5};
use time::{Duration, OffsetDateTime};

/// The largest upload whose bytes are kept, and the largest piece of a reply.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;

/// One random piece, twice. So a piece that begins at any offset is a slice of it.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut piece = vec![0; PIECE_BYTES as usize];
    getrandom::fill(&mut piece).expect("the kernel has random bytes");
    piece.repeat(2).into()
});

#[derive(Clone)]
pub(crate) struct Content {
    /// `None` for noise.
    pub(crate) kept: Option<Bytes>,
    pub(crate) size: u64,
    /// With its quotes.
    pub(crate) etag: String,
}

impl Content {
    pub(crate) fn of(bytes: Bytes) -> Self {
        let etag = format!("\"{}\"", hex::encode(Md5::digest(&bytes)));
        Self { size: bytes.len() as u64, kept: Some(bytes), etag }
    }

    /// At most `PIECE_BYTES` from the start of a range.
    pub(crate) fn piece(&self, range: &Range<u64>) -> Bytes {
        let length = (range.end - range.start).min(PIECE_BYTES) as usize;
        let (source, start) = match &self.kept {
            Some(bytes) => (bytes, range.start as usize),
            None => (&*NOISE, (range.start % PIECE_BYTES) as usize),
        };
        source.slice(start..start + length)
    }
}

pub(crate) struct Object {
    pub(crate) content: Content,
    /// The content type and the user's metadata.
    pub(crate) headers: HeaderMap,
    pub(crate) modified: OffsetDateTime,
}

pub(crate) struct Upload {
    pub(crate) headers: HeaderMap,
    pub(crate) parts: BTreeMap<u64, Content>,
}

#[derive(Default)]
pub(crate) struct Bucket {
    pub(crate) objects: BTreeMap<String, Arc<Object>>,
    pub(crate) uploads: HashMap<String, Upload>,
    last_number: u64,
    last_kept: Option<Content>,
}

impl Bucket {
    pub(crate) fn new_id(&mut self) -> String {
        self.last_number += 1;
        format!("{:032x}", self.last_number)
    }

    /// Its etag has the form of a multipart upload's, so no client takes it for an MD5.
    pub(crate) fn noise(&mut self, size: u64) -> Content {
        Content { kept: None, size, etag: format!("\"{}-2\"", self.new_id()) }
    }

    /// Uploads with the same bytes, one after the other, share their memory and their MD5.
    pub(crate) fn keep(&mut self, bytes: Bytes) -> Content {
        let same = self.last_kept.take().filter(|last| last.kept.as_ref() == Some(&bytes));
        self.last_kept.insert(same.unwrap_or_else(|| Content::of(bytes))).clone()
    }

    pub(crate) fn store(&mut self, key: &str, content: Content, headers: HeaderMap) {
        let object = Object { content, headers, modified: OffsetDateTime::now_utc() };
        self.objects.insert(key.to_owned(), Arc::new(object));
    }

    /// Makes `PREFIX0000000` and so on, or with directories `PREFIX00/0000000`, `PREFIX01/0000001`.
    /// They are an hour old, because clients distrust what has just changed.
    pub(crate) fn add_noise(&mut self, prefix: &str, count: u64, size: u64, directories: u64) {
        let content = match size {
            ..=PIECE_BYTES => Content::of(NOISE.slice(..size as usize)),
            _ => self.noise(size),
        };
        let modified = OffsetDateTime::now_utc() - Duration::HOUR;
        let object = Arc::new(Object { content, headers: HeaderMap::new(), modified });
        for number in 0..count {
            let key = match number.checked_rem(directories) {
                Some(directory) => format!("{prefix}{directory:02}/{number:07}"),
                None => format!("{prefix}{number:07}"),
            };
            self.objects.insert(key, object.clone());
        }
    }
}
