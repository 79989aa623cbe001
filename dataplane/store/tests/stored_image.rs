//! This build must open a device file that an earlier build wrote, with all of its contents
//! (docs/change/FORMAT.md §8).
//!
//! `images/vN.txt` is a device of 16 MiB. It has one line `PAGE BYTES` for each page that isn't
//! zero: `BYTES` is hexadecimal, and `*N` repeats the byte before it N more times. An image never
//! changes while the format has its version. A new version gets a new image, made with
//! `EBB_MAKE_IMAGE=1 cargo test -p ebb-store --test it stored_image`. Images of older versions are
//! refused by their number.

use crate::support::*;
use ebb_dataplane_protocol::control::DedupEntry;
use ebb_dataplane_protocol::*;
use ebb_store::geometry::FORMAT_VERSION;
use ebb_store::*;
use std::collections::BTreeMap;
use std::path::PathBuf;

const DEVICE: u64 = 16 << 20;
/// The object under the writes: 310 blocks, of which the last has 77 bytes.
const BASE: BackingObjectLayout =
    BackingObjectLayout { content_id: ContentId(5), object_valid_bytes: 309 * 4096 + 77 };
const NONE: BackingObjectLayout =
    BackingObjectLayout { content_id: ContentId(0), object_valid_bytes: 0 };
const OTHER: InodeId = InodeId(43);
const GONE: InodeId = InodeId(44);

fn path(version: u32) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/images/v{version}.txt"))
}

fn to_text(disk: &Memory) -> String {
    let mut out = String::new();
    for (page, bytes) in disk.pages.iter().filter(|(_, b)| b.iter().any(|b| *b != 0)) {
        out += &format!("{page} ");
        for same in bytes.chunk_by(|a, b| a == b) {
            out += &format!("{:02x}", same[0]);
            match same.len() - 1 {
                0 => {}
                1 => out += &format!("{:02x}", same[0]),
                more => out += &format!("*{more} "),
            }
        }
        out.truncate(out.trim_end().len());
        out.push('\n');
    }
    out
}

fn from_text(text: &str) -> Memory {
    let mut pages = BTreeMap::new();
    for line in text.lines() {
        let (page, rest) = line.split_once(' ').expect("a page and its bytes");
        let mut bytes: Vec<u8> = Vec::with_capacity(4096);
        for token in rest.split(' ') {
            let (hex, more) = token.split_once('*').unwrap_or((token, "0"));
            for pair in hex.as_bytes().chunks(2) {
                let pair = std::str::from_utf8(pair).expect("hexadecimal");
                bytes.push(u8::from_str_radix(pair, 16).expect("hexadecimal"));
            }
            let last = *bytes.last().expect("a byte before its repetitions");
            let more: usize = more.parse().expect("a number");
            bytes.resize(bytes.len() + more, last);
        }
        assert_eq!(bytes.len(), 4096, "page {page}");
        pages.insert(page.parse().expect("a number"), bytes);
    }
    Memory { bytes: DEVICE, pages }
}

/// Writes the contents of the image: half are in the checkpoint, half in the journal after it.
fn make() -> Rig {
    let mut r = Rig::new(DEVICE);
    let t = r.store.persist_node_id(NodeId(5));
    r.done(t);
    r.write(0, 100_000, 1, b'a', BASE); // To data blocks.
    r.write(200_001, 10, 1, b'b', BASE); // Inside the journal, with two edges from S3 ('S').
    r.fill(300, 10, 5, b'f', 77); // Clean, with a short last block.
    let t = r.store.fence_generations_below(scope(OTHER), Generation(9));
    r.done(t);
    let t = r.store.seal_write_generation(SCOPE, Generation(1));
    r.done(t);
    let entries: Vec<_> = [3u64, 4]
        .map(|n| DedupEntry {
            session: SessionId(8),
            lowest_unanswered_sequence: Sequence(2),
            request_sequence: Sequence(n),
            write_generation: Generation(n + 10),
            inode: OTHER,
            chunk: CHUNK,
        })
        .into();
    let t = r.store.import_pg_dedup_entries(PgId(2), PgEpoch(6), &entries);
    r.done(t);
    r.checkpoint();
    r.write(4096, 4096, 2, b'c', BASE); // Over a sealed block.
    let op =
        WriteOp { lowest_unanswered_sequence: Sequence(3), ..r.op(400 * 4096, 40_000, 2, BASE) };
    r.write_op(&op, b'd').expect("accepted");
    r.settle();
    let layout = FileLayoutUpdate {
        file_scope: scope(OTHER),
        version: LayoutVersion(4),
        backing_object: BackingObjectLayout { content_id: ContentId(11), object_valid_bytes: 100 },
        truncates: vec![PendingTruncate {
            last_truncated_write_generation: Generation(9),
            new_size_bytes: 50,
        }],
    };
    let t = r.store.update_file_layout(&layout);
    r.done(t);
    let t = r.store.fence_generations_below(scope(GONE), Generation(3));
    r.done(t);
    let t = r.store.drop_inode_in_pg(scope(GONE));
    r.done(t);
    let t = r.store.freeze_pg_writes(PgId(5), PgEpoch(4));
    r.done(t);
    r
}

fn scope(inode: InodeId) -> FileScopeInPg {
    FileScopeInPg::for_chunk(inode, CHUNK, 8)
}

fn blocks(of: &[(u8, usize)]) -> Vec<u8> {
    of.iter().flat_map(|(byte, count)| std::iter::repeat_n(*byte, *count)).collect()
}

/// Checks every byte, minimum generation, window and mark that [`make`] wrote.
fn check(r: &mut Rig) {
    const PAGE: usize = 4096;
    assert_eq!(r.store.identity(), StoreIdentity { node_id: NodeId(5), ..identity() });
    // Current data: generation 2 over 1 over the object, then a hole.
    let small = 200_001 - 48 * PAGE;
    let wanted = [
        (b'a', PAGE),
        (b'c', PAGE),
        (b'a', 100_000 - 2 * PAGE),
        (b'S', 48 * PAGE - 100_000),
        (b'S', small),
        (b'b', 10),
        (b'S', PAGE - small - 10),
        (b'S', 251 * PAGE),
        (b'f', 9 * PAGE + 77),
        (0, PAGE - 77 + 90 * PAGE),
        (b'd', 40_000),
        (0, 10 * PAGE - 40_000),
    ];
    assert!(r.read(0..410, BASE) == blocks(&wanted), "the current data");
    // The data that the flush of generation 1 reads.
    let pinned = [(b'a', 100_000), (b'S', 48 * PAGE - 100_000)];
    assert!(r.read_pinned(1, 0..48, BASE) == blocks(&pinned), "the data of the flush");
    assert!(r.store.sealed_dirty_ranges(SCOPE, Generation(1)).is_some(), "the seal");
    // Minimum generations: raised by a seal; set to 9, then raised by a truncate; dropped with the
    // inode.
    let min_generations = [INODE, OTHER, GONE].map(|i| r.store.min_writable_generation(scope(i)).0);
    assert_eq!(min_generations, [2, 10, 0], "minimum generations");
    let stale = r.op(0, 1, 1, BASE);
    let refused = r.store.begin_write(&stale);
    assert!(matches!(refused, Err(WriteError::StaleGeneration { .. })), "{refused:?}");
    assert_eq!(r.store.layout_version_and_is_durable(scope(OTHER)).0, LayoutVersion(4));
    assert_eq!(r.store.newest_content_id_of_inode(OTHER), ContentId(11));
    // Windows: applied writes, answered writes, and entries that came with a group.
    let seen = |session, n| r.store.dedup_status_of_write(SessionId(session), Sequence(n));
    assert_eq!(
        [seen(1, 2), seen(1, 3), seen(1, 4), seen(1, 5), seen(1, 6)],
        [
            WriteDedupStatus::Answered,
            WriteDedupStatus::Answered,
            WriteDedupStatus::Applied(Generation(2)),
            WriteDedupStatus::Applied(Generation(2)),
            WriteDedupStatus::New
        ]
    );
    assert_eq!(
        [seen(8, 1), seen(8, 3), seen(8, 4), seen(8, 5)],
        [
            WriteDedupStatus::Answered,
            WriteDedupStatus::Applied(Generation(13)),
            WriteDedupStatus::Applied(Generation(14)),
            WriteDedupStatus::New
        ]
    );
    // Groups.
    assert_eq!(
        (0..8).map(|g| r.store.pg_epoch_if_frozen(PgId(g)).map(|e| e.0)).collect::<Vec<_>>(),
        {
            let mut frozen = vec![None; 8];
            frozen[5] = Some(4);
            frozen
        }
    );
}

fn stored(version: u32) -> Memory {
    from_text(&std::fs::read_to_string(path(version)).expect("the stored image"))
}

#[test]
fn an_image_of_this_version_opens_with_every_byte_generation_and_window() {
    let mut made = make();
    check(&mut made);
    if std::env::var_os("EBB_MAKE_IMAGE").is_some() {
        std::fs::write(path(FORMAT_VERSION), to_text(&made.disk)).expect("written");
    }
    let mut disk = stored(FORMAT_VERSION);
    let report = verify(&mut disk).expect("opens");
    assert_eq!((report.matching_superblock_count, report.bad_blocks.len()), (4, 0));
    assert!(
        report.checkpoint_number >= 2 && report.replayed_batch_count >= 5,
        "both halves: {report:?}"
    );
    let store = Store::open(&mut disk, CLUSTER).expect("opens");
    let mut r = Rig { disk, store, sequence: 100 };
    check(&mut r);
    // The store must be able to continue from this image.
    let next = ContentId(6);
    let done = control::FlushCommitNotification {
        inode: INODE,
        flushed_write_generation: Generation(1),
        new_content_id: next,
        old_content_id: BASE.content_id,
        new_object_valid_bytes: BASE.object_valid_bytes,
        old_object_valid_bytes: BASE.object_valid_bytes,
    };
    let t = r.store.record_flush_done(SCOPE.pg, &done);
    r.done(t);
    r.write(0, 4096, 3, b'z', BackingObjectLayout { content_id: next, ..BASE });
    r.checkpoint();
    r.reopen();
    assert_eq!(r.read(0..1, BackingObjectLayout { content_id: next, ..BASE }), vec![b'z'; 4096]);
    assert_eq!(r.read(5..6, BackingObjectLayout { content_id: next, ..BASE }), vec![b'a'; 4096]);
    assert_eq!(r.read(500..501, NONE), vec![0; 4096]);
}

#[test]
fn images_of_other_versions_are_refused_by_their_number() {
    let forged = |version: u32| {
        let mut disk = stored(FORMAT_VERSION);
        for offset in Geometry::for_device(DEVICE).expect("large enough").superblock_offsets() {
            let page = disk.pages.get_mut(&(offset / 4096)).expect("a superblock");
            page[8..12].copy_from_slice(&version.to_le_bytes());
            let crc = crc32c(&page[..4092]);
            page[4092..].copy_from_slice(&crc.to_le_bytes());
        }
        disk
    };
    // Versions that were in use once, and later ones.
    for (version, mut disk) in [
        (2, stored(2)),
        (3, stored(3)),
        (FORMAT_VERSION + 1, forged(FORMAT_VERSION + 1)),
        (4_000_000, forged(4_000_000)),
    ] {
        let before = disk.pages.clone();
        let e = Store::open(&mut disk, CLUSTER).expect_err("refused");
        assert!(
            matches!(e, OpenError::OtherVersion { found, expected: FORMAT_VERSION } if found == version)
        );
        let says = format!("format version {version}, this program reads version {FORMAT_VERSION}");
        assert!(e.to_string().contains(&says), "{e}");
        assert!(disk.pages == before, "the device is unchanged");
    }
}
