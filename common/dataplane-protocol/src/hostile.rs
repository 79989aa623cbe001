//! Attacks on decoders, for the fuzz targets and mutation tests of all crates (I10, I12).
//!
//! Each decoder of bytes that a peer, a device or a bucket controls is listed once, with valid
//! inputs and a function that checks its property. On any input, a decoder must end without a
//! panic, and encoding a decoded value must give the same value again. [`attack`] runs numbered
//! mutations of the inputs in the normal test suite. `tests/fuzz/` runs the same functions under
//! libFuzzer. Servers don't use this module.

use crate::ProtocolVersion;
use crate::auth::{
    AuthProof, CallerRole, ClusterKey, ConnectionAddresses, HelloReply, HelloRequest,
};
use crate::codec;
use crate::control::{
    ControlReply, ControlRequest, CoreStats, DedupEntry, FetchOutcome, FlushCommitNotification,
    ObjectHeaders, WriteGenerationSealRequest,
};
use crate::data::{DataRequestContext, WriteReply, decode_checksums, encode_checksums};
use crate::grant::{
    AccessGrantMode, BackingObject, ByteRange, FileAccessGrant, FileLayout, PendingTruncate,
    SignedGrant,
};
use crate::header::{HEADER_BYTES, Header, Opcode};
use crate::ids::*;
use crate::map::{ClusterMap, CoreRef, NodeInfo, NodeState, PgEntry};
use crate::replica::{ReplicationMessage, ReplicationOp};
use crate::token::{Caveat, Claims, Token};
use crate::{ReplyStatus, crc32c};

/// Longest input that a mutation creates.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// One decoder.
#[derive(Clone, Copy)]
pub struct Decoder {
    /// Name of the fuzz target.
    pub name: &'static str,
    /// Valid inputs that mutations start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Decodes any input; panics if the property doesn't hold.
    pub run: fn(&[u8]),
}

/// A small random number generator (xorshift); not for secrets.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// A generator; the same seed gives the same numbers.
    pub fn new(seed: u64) -> Self {
        let mut r = Self((seed ^ 0x9E37_79B9_7F4A_7C15) | 1);
        for _ in 0..8 {
            r.next();
        }
        r
    }
    /// The next number.
    #[expect(clippy::should_implement_trait, reason = "it never ends")]
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
    /// A random number below `n`; 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        if n == 0 { 0 } else { (self.next() % n as u64) as usize }
    }
}

/// Changes bytes like a damaged disk, a broken transfer or an attacker.
pub fn mutate(bytes: &mut Vec<u8>, other: &[u8], r: &mut Random) {
    const INTERESTING: [u64; 12] = [
        0,
        1,
        2,
        7,
        0x7f,
        0xff,
        0xffff,
        0x7fff_ffff,
        0xffff_ffff,
        1 << 32,
        u64::MAX >> 1,
        u64::MAX,
    ];
    for _ in 0..=r.below(6) {
        let at = r.below(bytes.len());
        match r.below(9) {
            0 | 1 if !bytes.is_empty() => bytes[at] ^= 1 << r.below(8),
            2 if !bytes.is_empty() => bytes[at] = r.next() as u8,
            3 | 4 => {
                let width = [1, 2, 4, 8][r.below(4)];
                let at = if r.below(2) == 0 { at / width * width } else { at };
                let v = INTERESTING[r.below(INTERESTING.len())].to_le_bytes();
                if let Some(slot) = bytes.get_mut(at..at + width) {
                    slot.copy_from_slice(&v[..width]);
                }
            }
            5 => bytes.truncate(at),
            6 => {
                let more = r.below(64);
                let fill = r.next() as u8;
                bytes.extend(std::iter::repeat_n(fill, more));
            }
            7 => {
                let end = at + r.below(bytes.len() - at + 1).min(256);
                let piece = bytes[at..end].to_vec();
                let to = r.below(bytes.len());
                bytes.splice(to..to, piece);
            }
            _ => {
                let from = r.below(other.len());
                let len = r.below(other.len() - from + 1).min(256);
                let end = (at + r.below(len + 1)).min(bytes.len());
                bytes.splice(at..end, other[from..from + len].iter().copied());
            }
        }
        bytes.truncate(INPUT_BYTES_MAX);
    }
}

/// Runs `rounds` mutations of each decoder's inputs, each with a seed. A failure names the decoder,
/// the seed and the bytes. `EBB_CORPUS` names a directory to which the valid inputs are written.
#[expect(clippy::disallowed_methods, reason = "a test's own settings and corpus")]
pub fn attack(decoders: &[Decoder], rounds: u64) {
    let seeds = crate::seeds::seeds(rounds);
    for d in decoders {
        let valid = (d.seeds)();
        assert!(!valid.is_empty(), "{}: no valid inputs", d.name);
        valid.iter().for_each(|bytes| (d.run)(bytes));
        if let Some(dir) = std::env::var_os("EBB_CORPUS") {
            let dir = std::path::Path::new(&dir).join(d.name);
            std::fs::create_dir_all(&dir).expect("a directory for the seeds");
            for (i, bytes) in valid.iter().enumerate() {
                std::fs::write(dir.join(format!("{i}")), bytes).expect("written");
            }
        }
        for seed in seeds.clone() {
            let mut r = Random::new(seed);
            let mut bytes = valid[r.below(valid.len())].clone();
            let other = &valid[r.below(valid.len())];
            mutate(&mut bytes, other, &mut r);
            if std::panic::catch_unwind(|| (d.run)(&bytes)).is_err() {
                panic!("{}: EBB_SEED={seed} breaks it: {}", d.name, hex::encode(&bytes));
            }
        }
        println!("{}: {} mutations of {} inputs", d.name, seeds.end - seeds.start, valid.len());
    }
}

/// Checks an `rkyv` payload: a decoded value must decode to the same value after encoding.
pub fn archive<T: codec::Encode + codec::Decode>(bytes: &[u8]) {
    let Ok(value) = codec::decode::<T>(bytes) else { return };
    let written = codec::encode(&value, ProtocolVersion::NEWEST);
    match codec::decode::<T>(&written) {
        Ok(again) => assert_eq!(
            codec::encode(&again, ProtocolVersion::NEWEST),
            written,
            "decoding returned another value"
        ),
        Err(e) => panic!("an encoded value is refused: {e}"),
    }
}

/// Checks a frame header, unchanged and with a corrected checksum.
pub fn header(bytes: &[u8]) {
    let mut b = [0u8; HEADER_BYTES];
    let len = bytes.len().min(HEADER_BYTES);
    b[..len].copy_from_slice(&bytes[..len]);
    for _ in 0..2 {
        if let Ok(h) = Header::decode(&b, 1 << 18) {
            assert_eq!(h.encode(), b, "a header has one encoding");
            assert!(h.body_and_payload_bytes() <= (1 << 18) + (4 << 20), "lengths are limited");
            let _ = (h.reply(ReplyStatus::Io), h.is_reply());
        }
        let crc = crc32c(&b[..60]);
        b[60..].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Checks the bodies of reads and writes.
pub fn data(bytes: &[u8]) {
    archive::<crate::read_many::ReadManyRequest>(bytes);
    archive::<crate::read_many::ReadManyReply>(bytes);
    if let Some((context, rest)) = DataRequestContext::decode(bytes) {
        assert_eq!([&context.encode()[..], rest].concat(), bytes);
    }
    if let Some(reply) = WriteReply::decode(bytes) {
        assert_eq!(reply.encode(), bytes);
    }
    if let Some(crcs) = decode_checksums(bytes) {
        assert_eq!(encode_checksums(&crcs), bytes);
    }
}

/// Checks requests of the metadata plane and of primaries to a core, their replies, and the map.
pub fn control(bytes: &[u8]) {
    archive::<ControlRequest>(bytes);
    archive::<ControlReply>(bytes);
    archive::<ClusterMap>(bytes);
    archive::<ReplicationMessage>(bytes);
    if let Ok(update) = codec::decode::<crate::ClusterMapUpdate>(bytes) {
        let _ = ClusterMap::default().updated(update);
    }
    if let Ok(map) = codec::decode::<ClusterMap>(bytes) {
        let found = map.pg_of(InodeId(7), ChunkIndex(9));
        assert!(found.is_none_or(|(pg, _)| usize::from(pg.0) < map.pgs.len()));
        let primary = found.and_then(|(_, entry)| entry.primary());
        let _ = primary.and_then(|core| map.address(core));
        assert!(map.pgs_of_node(NodeId(1)).count() <= map.pgs.len());
    }
}

/// Checks grants, both as received (never trusted) and with a correct signature.
pub fn grant(bytes: &[u8]) {
    let key = ClusterKey::new([7; 32]);
    archive::<FileAccessGrant>(bytes);
    if let Ok(signed) = codec::decode::<SignedGrant>(bytes) {
        let mine =
            SignedGrant { mac: key.sign(&[b"ebb-grant", &signed.encoded_grant]), ..signed.clone() };
        if mine.mac != signed.mac {
            assert!(signed.verify_and_decode(&key).is_err(), "a forged grant opened");
        }
        if let Ok(grant) = mine.verify_and_decode(&key) {
            let _ = grant.layout.backing_object.as_ref().map(BackingObject::valid_bytes);
        }
        let _ = signed.decode_unverified();
    }
}

/// Checks the messages of the handshake.
pub fn auth(bytes: &[u8]) {
    archive::<crate::auth::SessionListUpdate>(bytes);
    archive::<HelloRequest>(bytes);
    archive::<HelloReply>(bytes);
    if let Ok(hello) = codec::decode::<HelloRequest>(bytes) {
        let key = ClusterKey::new([7; 32]);
        assert!(!hello.is_authenticated(&key, &[1; 32]), "an unsigned proof was accepted");
    }
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Ok(key) = ClusterKey::from_hex(text)
    {
        assert_eq!(Some(key.to_hex()), text.split_whitespace().next().map(str::to_lowercase));
    }
}

const SOME_VERSIONS: crate::VersionRange =
    crate::VersionRange { oldest: ProtocolVersion(1), newest: ProtocolVersion(2) };

fn some_grant() -> FileAccessGrant {
    let backing = BackingObject {
        key: "a/b".into(),
        etag: "\"e\"".into(),
        length: 9000,
        truncated_to_bytes: 8000,
    };
    let truncate =
        PendingTruncate { last_truncated_write_generation: Generation(2), new_size_bytes: 4096 };
    let layout = FileLayout {
        backing_object: Some(backing),
        truncates: vec![truncate],
        ..FileLayout::default()
    };
    FileAccessGrant {
        cluster: ClusterId(5),
        inode: InodeId(9),
        mode: AccessGrantMode::Write,
        write_generation: Generation(3),
        session: SessionId(4),
        layout,
        min_map_version: MapVersion(1),
        write_offset_limit: STRIPE_BYTES,
        volume: VolumeId::NONE,
    }
}

fn headers() -> Vec<Vec<u8>> {
    let write = Header {
        offset_in_chunk: 4096,
        length_in_chunk: 4096,
        ..Header::request(Opcode::Write, 7)
    };
    let write = write.with_body(b"abc").with_payload_len(4096);
    vec![write.encode().to_vec(), write.reply(ReplyStatus::Busy).encode().to_vec()]
}

fn datas() -> Vec<Vec<u8>> {
    let context = DataRequestContext {
        write_generation: Generation(1),
        layout_version: LayoutVersion(2),
        cluster_map_version: MapVersion(3),
        pg_epoch: PgEpoch(4),
        content_id: ContentId(5),
        session: SessionId(6),
        request_sequence: Sequence(7),
        lowest_unanswered_sequence: Sequence(6),
    };
    let reply = WriteReply { write_generation: Generation(1) };
    vec![[&context.encode()[..], &encode_checksums(&[1, 2])].concat(), reply.encode()]
}

fn controls() -> Vec<Vec<u8>> {
    let (inode, write_generation) = (InodeId(1), Generation(2));
    let entry = DedupEntry {
        session: SessionId(1),
        lowest_unanswered_sequence: Sequence(2),
        request_sequence: Sequence(3),
        write_generation,
        inode,
        chunk: ChunkIndex(4),
    };
    let done = FlushCommitNotification {
        inode,
        flushed_write_generation: write_generation,
        new_content_id: ContentId(3),
        old_content_id: ContentId(2),
        new_object_valid_bytes: 10,
        old_object_valid_bytes: 20,
    };
    let signed =
        SignedGrant::sign(&some_grant(), &ClusterKey::new([7; 32]), ProtocolVersion::FIRST);
    let range = ByteRange { start: 0, end: 10 };
    let calls = [
        ControlRequest::Seal(
            MapVersion(1),
            vec![WriteGenerationSealRequest {
                inode,
                generation_to_seal: write_generation,
                write_offset_limit: 9,
            }],
        ),
        ControlRequest::FlushDone(MapVersion(1), vec![done]),
        ControlRequest::ApplyLayouts(vec![signed.clone()]),
        ControlRequest::TakeWindows(PgId(1), PgEpoch(2), vec![entry]),
        ControlRequest::Warm(signed.clone(), range),
        ControlRequest::Keep { grant: signed.clone(), range, last_removal: 7 },
    ];
    let fetch = ControlRequest::Fetch { grant: signed, range, is_prefetch: true };
    let metadata = vec![("mode".into(), "33188".into())];
    let headers = Some(ObjectHeaders { etag: "e".into(), size: 9, last_modified_s: 8, metadata });
    let fetched = ControlReply::Fetched(FetchOutcome::Done { bytes: 9, headers });
    let stats = ControlReply::Stats(CoreStats::default());
    let core = CoreRef { node: NodeId(1), core: CoreId(0) };
    let map = ClusterMap {
        version: MapVersion(3),
        cluster: ClusterId(4),
        incarnation: Incarnation(1),
        nodes: vec![NodeInfo {
            id: NodeId(1),
            store: 7,
            state: NodeState::Active,
            host: "h".into(),
            ports: vec![1, 2],
            capacity_bytes: 9,
            zone: String::new(),
            machine_id: 0,
        }],
        default_pool_size: 0,
        pgs: vec![PgEntry {
            epoch: PgEpoch(1),
            members: vec![core],
            syncing: Vec::new(),
            since_map_version: MapVersion(1),
            windows_since: PgEpoch(0),
            min_in_sync: 0,
            moving: false,
        }],
    };
    let mut all: Vec<_> =
        calls.iter().map(|value| codec::encode(value, ProtocolVersion::NEWEST)).collect();
    let op = ReplicationOp::Stage { inode, chunk: ChunkIndex(1), block_crcs: vec![1, 2, 3] };
    let (pg, epoch, map_version) = (PgId(1), PgEpoch(2), MapVersion(3));
    let shipped =
        ReplicationMessage { pg, epoch, map_version, stream_id: 4, position_in_stream: 5, op };
    all.extend([
        codec::encode(&stats, ProtocolVersion::NEWEST),
        codec::encode(&map, ProtocolVersion::NEWEST),
        codec::encode(&shipped, ProtocolVersion::NEWEST),
        codec::encode(&fetch, ProtocolVersion::NEWEST),
        codec::encode(&fetched, ProtocolVersion::NEWEST),
    ]);
    all
}

fn grants() -> Vec<Vec<u8>> {
    let grant = some_grant();
    let signed = SignedGrant::sign(&grant, &ClusterKey::new([7; 32]), ProtocolVersion::FIRST);
    vec![
        codec::encode(&grant, ProtocolVersion::NEWEST),
        codec::encode(&signed, ProtocolVersion::NEWEST),
        codec::encode(&FileAccessGrant { volume: VolumeId(3), ..grant }, ProtocolVersion::NEWEST),
    ]
}

fn handshakes() -> Vec<Vec<u8>> {
    let at = ([127, 0, 0, 1], 7401).into();
    let hello = HelloRequest {
        versions: SOME_VERSIONS,
        auth_proof: AuthProof::Key([4; 32]),
        cluster: ClusterId(5),
        caller_role: CallerRole::Client,
        session: SessionId(2),
        node: NodeId(3),
        connection_index: 1,
        core_to_core_hello: None,
        plaintext_proposal_addresses: None,
    };
    vec![
        codec::encode(&hello, ProtocolVersion::NEWEST),
        codec::encode(
            &HelloRequest {
                auth_proof: AuthProof::Token("ada 5\nread-only".into(), [4; 32]),
                ..hello.clone()
            },
            ProtocolVersion::NEWEST,
        ),
        codec::encode(
            &HelloRequest {
                plaintext_proposal_addresses: Some(ConnectionAddresses::new(
                    at,
                    at,
                    Some("net".into()),
                )),
                ..hello
            },
            ProtocolVersion::NEWEST,
        ),
        codec::encode(
            &HelloReply { versions: SOME_VERSIONS, cluster: ClusterId(5), skips_tls: true },
            ProtocolVersion::NEWEST,
        ),
        ClusterKey::new([5; 32]).to_hex().into_bytes(),
    ]
}

fn some_token() -> Token {
    let caveats = [Caveat::Volumes(vec!["a/b".into(), "c".into()]), Caveat::Until(9)];
    let token = Token::new(&ClusterKey::new([7; 32]), [3; 32], "ada", 5);
    caveats.into_iter().try_fold(token, Token::with_caveat).expect("valid caveats")
}

/// Checks tokens, claims and access keys. Each value has exactly one text form, and other claims
/// never yield the secret of a known token.
pub fn token(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(token) = Token::parse(text) {
        assert_eq!(token.to_text(), text.trim());
        let is_signed = token.claims().secret(&ClusterKey::new([7; 32])) == token.secret();
        assert!(!is_signed || token.claims() == some_token().claims(), "a forged token");
    }
    if let Ok(claims) = Claims::parse(text) {
        assert_eq!(Claims::of_access_key(&claims.access_key()), Ok(claims));
    }
    if let Ok(claims) = Claims::of_access_key(text) {
        assert_eq!(claims.access_key(), text);
    }
}

fn tokens() -> Vec<Vec<u8>> {
    let token = some_token();
    [token.to_text(), token.claims().to_text(), token.claims().access_key()]
        .map(String::into_bytes)
        .into()
}

/// This crate's decoders.
pub const DECODERS: [Decoder; 6] = [
    Decoder { name: "token", seeds: tokens, run: token },
    Decoder { name: "header", seeds: headers, run: header },
    Decoder { name: "data", seeds: datas, run: data },
    Decoder { name: "control", seeds: controls, run: control },
    Decoder { name: "grant", seeds: grants, run: grant },
    Decoder { name: "auth", seeds: handshakes, run: auth },
];
