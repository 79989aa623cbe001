//! The files of the simulation: their expected content, and the requests in flight for them.

use super::*;
use ebb_dataplane_protocol::ProtocolVersion;
use ebb_dataplane_protocol::control::WriteGenerationSealRequest;

pub(super) const CHUNK: u64 = CHUNK_BYTES as u64;
/// The largest size of a file: two chunks and a bit, in one stripe.
pub(super) const FILE_MAX: u64 = 2 * CHUNK + 100_000;
pub(super) const SESSIONS: u64 = 3;

/// A write that its client remembers until it is answered.
#[derive(Clone, Debug)]
pub struct Write {
    pub file: usize,
    pub at: u64,
    pub data: Vec<u8>,
    pub sequence: Sequence,
    pub session: SessionId,
    /// The generation under which it was applied, from its first answer.
    pub generation: Generation,
    /// If set, the first request has this older generation and not the newest.
    pub late: Option<Generation>,
    /// Whether its first answer was lost.
    pub asked_again: bool,
    /// The highest acked generation when it was sent: a lower one must not be applied (R7).
    pub least: Generation,
}

/// The purpose of a request.
#[derive(Clone, Debug)]
pub enum What {
    Present,
    Write(Write),
    /// An acked write that is sent again and must change nothing.
    Duplicate(Write),
    /// A read and its expected data.
    Read {
        file: usize,
        at: u64,
        expected: Vec<u8>,
    },
    /// A read under the previous layout: the reply must be right or a refusal.
    OldRead {
        file: usize,
        at: u64,
        expected: Vec<u8>,
    },
    Seal(usize),
    Put {
        file: usize,
    },
    FlushDone(usize),
    Abort(usize),
    /// A truncate, and the version of the layout that has it.
    Truncate(usize, LayoutVersion),
    Evict,
    /// A readahead hint. Any reply is right.
    Hint,
    /// The test itself looks at the reply.
    Collected,
}

impl What {
    /// The request in one line, without its data.
    pub fn line(&self) -> String {
        match self {
            What::Write(w) | What::Duplicate(w) => format!(
                "{} file {} at {} len {} {}#{}",
                self.name(),
                w.file,
                w.at,
                w.data.len(),
                w.session,
                w.sequence
            ),
            What::Read { file, at, expected } => {
                format!("Read file {file} at {at} len {}", expected.len())
            }
            other => format!("{other:?}"),
        }
    }
    /// The kind of the request.
    pub fn name(&self) -> String {
        let text = format!("{self:?}");
        text.split(['(', '{']).next().unwrap_or_default().to_owned()
    }
}

#[derive(Clone, Debug)]
pub struct Outstanding {
    pub session: SessionId,
    pub what: What,
}

/// The state of a file's flush.
#[derive(Clone, Debug, PartialEq)]
pub enum Flush {
    None,
    Sealing,
    /// Sealed, with the bytes at that time.
    Sealed(Vec<u8>),
    Stored(Vec<u8>, String),
    Ending,
}

#[derive(Clone, Debug)]
pub struct File {
    pub inode: InodeId,
    /// All bytes, with zeros past `size`.
    pub model: Vec<u8>,
    pub size: u64,
    pub generation: Generation,
    pub layout: FileLayout,
    /// The generation that is being flushed.
    pub sealed: Generation,
    pub flush: Flush,
    /// Ranges that are being written or read. No other request may use them: the model stays exact.
    pub(super) busy: Vec<std::ops::Range<u64>>,
    /// The previous generation, if its flush was given up before this core got the seal.
    pub(super) unsealed: Option<Generation>,
    /// The highest generation of an acked write.
    pub(super) highest: Generation,
    /// Set while a truncate or a seal waits for writes in flight: no new ones start.
    pub(super) quiet: bool,
    pub(super) acked: Vec<Write>,
    /// Writes of the sealed generation without an answer at the time of the seal. A crash may have
    /// lost the answer, so the sealed data may or may not have them.
    pub(super) maybe: Vec<Write>,
    /// The layout and generation before the last commit, which some clients still have.
    pub(super) previous: Option<(FileLayout, Generation)>,
}

#[derive(Default)]
pub struct Files {
    pub all: Vec<File>,
    pub(super) sequence: u64,
}

impl Files {
    pub fn new(rng: &mut SmallRng) -> Self {
        let all = (0..4u64)
            .map(|i| {
                let mut model = vec![0u8; FILE_MAX as usize];
                let mut layout = FileLayout {
                    version: LayoutVersion(1),
                    content_id: ContentId(10 * i + 1),
                    ..FileLayout::default()
                };
                let mut size = 0;
                if i % 2 == 0 {
                    // The file has an object in S3.
                    size = rng.random_range(1..FILE_MAX);
                    rng.fill(&mut model[..size as usize]);
                    layout.backing_object = Some(BackingObject {
                        key: format!("f{i}"),
                        etag: "e0".into(),
                        length: size,
                        truncated_to_bytes: size,
                    });
                }
                File {
                    inode: InodeId(100 + i),
                    model,
                    size,
                    generation: Generation(1),
                    layout,
                    sealed: Generation(0),
                    flush: Flush::None,
                    busy: Vec::new(),
                    unsealed: None,
                    highest: Generation(0),
                    quiet: false,
                    acked: Vec::new(),
                    maybe: Vec::new(),
                    previous: None,
                }
            })
            .collect();
        Self { all, sequence: 0 }
    }

    /// Frees all ranges: their requests are lost, and will lock them again.
    pub fn node_restarted(&mut self) {
        for f in &mut self.all {
            f.busy.clear();
        }
    }
}

impl File {
    pub(super) fn free(&self, range: &std::ops::Range<u64>) -> bool {
        !self.busy.iter().any(|b| b.start < range.end && range.start < b.end)
    }
    /// Whether `stored` equals the sealed bytes, except for unanswered writes.
    pub(super) fn is_sealed(&self, sealed: &[u8], stored: &[u8]) -> bool {
        let excused = |i: usize| {
            let at = i as u64;
            self.maybe
                .iter()
                .any(|w| write_range(w).contains(&at) && w.data[(at - w.at) as usize] == stored[i])
        };
        // The usual case. The comparison of single bytes is slow.
        stored == sealed
            || stored.len() == sealed.len()
                && (0..sealed.len()).all(|i| stored[i] == sealed[i] || excused(i))
    }
    pub(super) fn unlock(&mut self, range: std::ops::Range<u64>) {
        let i = self.busy.iter().position(|b| *b == range).expect("was locked");
        self.busy.swap_remove(i);
    }
    pub(super) fn grant(&self, session: SessionId) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode: AccessGrantMode::Write,
            write_generation: self.generation,
            session,
            layout: self.layout.clone(),
            min_map_version: MapVersion(1),
            write_offset_limit: FILE_MAX,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST)
    }
    pub(super) fn meta_grant(&self) -> SignedGrant {
        let grant = FileAccessGrant {
            cluster: CLUSTER,
            inode: self.inode,
            mode: AccessGrantMode::Read,
            write_generation: self.generation,
            session: SessionId(0),
            layout: self.layout.clone(),
            min_map_version: MapVersion(1),
            write_offset_limit: FILE_MAX,
            volume: ebb_dataplane_protocol::VolumeId::NONE,
        };
        SignedGrant::sign(&grant, &key(), ProtocolVersion::NEWEST)
    }
}

pub(super) fn seal_item(
    inode: InodeId,
    generation_to_seal: Generation,
) -> WriteGenerationSealRequest {
    WriteGenerationSealRequest { inode, generation_to_seal, write_offset_limit: FILE_MAX }
}

pub(super) fn write_range(w: &Write) -> std::ops::Range<u64> {
    w.at..w.at + w.data.len() as u64
}
