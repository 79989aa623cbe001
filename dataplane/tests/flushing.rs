//! Seal, upload, commit, abort, truncate: how generations reach S3 (PROTOCOL R3–R17, R34–R37). And
//! damaged blocks (I10).

use crate::common::client::*;
use crate::common::*;
use ebb_bucket::{Bucket, Etag};
use ebb_dataplane_protocol::control::FetchOutcome;
use ebb_dataplane_protocol::control::*;
use ebb_dataplane_protocol::*;

const MIB: u64 = 1 << 20;
const CHUNK: usize = CHUNK_BYTES as usize;

async fn object(bucket: &Bucket, key: &str) -> Vec<u8> {
    bucket.get(key, None, None).await.expect("GET").collect().await.expect("body").to_vec()
}

async fn seal(meta: &MetaPeer, file: &File) -> WriteGenerationSealReply {
    let item = WriteGenerationSealRequest {
        inode: file.inode,
        generation_to_seal: file.generation,
        write_offset_limit: file.alloc_limit,
    };
    match meta.control(ControlRequest::Seal(MapVersion(1), vec![item])).await {
        ControlReply::Sealed(mut v) => v.pop().expect("one"),
        other => panic!("{other:?}"),
    }
}

fn put(file: &File, key: &str, size: u64, precondition: PutPrecondition) -> PutObject {
    PutObject {
        signature_expires_at_unix_s: None,
        inode: file.inode,
        sealed_generation: file.generation,
        read_access_grant: file.meta_grant(),
        s3_key: key.into(),
        size,
        metadata: vec![("ebb".into(), "nonce-1".into())],
        precondition,
    }
}

async fn stored(meta: &MetaPeer, items: Vec<PutObject>) -> Vec<S3UploadOutcome> {
    match meta.control(ControlRequest::PutObjects(items)).await {
        ControlReply::Stored(v) => v,
        other => panic!("{other:?}"),
    }
}

fn etag(outcome: &S3UploadOutcome) -> Etag {
    match outcome {
        S3UploadOutcome::Stored { etag, .. } => Etag::new(etag),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sealed_generation_reaches_s3_while_the_next_one_is_written() {
    let world = World::new(256 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let mut file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let size = 6 * MIB as usize + 777;
    let mut model = vec![0u8; size];
    for (chunk, offset, len) in
        [(0usize, 0usize, 1_500_000usize), (0, 3_000_001, 5000), (1, 100, 2_000_000)]
    {
        let data = pattern((chunk + offset) as u64, len);
        client.write(&file, chunk as u32, offset as u32, &data).await;
        let at = chunk * CHUNK + offset;
        model[at..at + len].copy_from_slice(&data);
    }
    client.write(&file, 1, (size - CHUNK - 3) as u32, b"end").await;
    model[size - 3..].copy_from_slice(b"end");

    let sealed = seal(&meta, &file).await;
    assert_eq!(sealed.written_end_offset, size as u64);
    assert!(sealed.dirty_ranges.iter().any(|e| e.start == 0), "{sealed:?}");
    assert_eq!(client.write_status(&file, 0, 0, b"late").await, ReplyStatus::StaleGeneration);
    assert_eq!(seal(&meta, &file).await, sealed, "a second seal returns the same");
    let flushed = model.clone();
    let old = file.clone();
    file.generation = Generation(2);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 10, b"generation two").await;
    model[10..24].copy_from_slice(b"generation two");

    let outcome =
        stored(&meta, vec![put(&old, "dir/file", size as u64, PutPrecondition::IfAbsent)]).await;
    let tag = etag(&outcome[0]);
    assert!(object(&world.bucket, "dir/file").await == flushed, "exactly generation one");
    let head = world.bucket.head("dir/file").await.expect("HEAD");
    assert_eq!(head.metadata.get("ebb").map(String::as_str), Some("nonce-1"));
    // The condition of a second PUT is false.
    let again =
        stored(&meta, vec![put(&old, "dir/file", size as u64, PutPrecondition::IfAbsent)]).await;
    assert_eq!(again, [S3UploadOutcome::ConditionFailed]);
    // This generation is not sealed here.
    let unsealed = stored(&meta, vec![put(&file, "x", size as u64, PutPrecondition::None)]).await;
    assert_eq!(unsealed, [S3UploadOutcome::NotSealed]);

    let done = FlushCommitNotification {
        inode: file.inode,
        flushed_write_generation: Generation(1),
        new_content_id: ContentId(2),
        old_content_id: ContentId(1),
        new_object_valid_bytes: size as u64,
        old_object_valid_bytes: 0,
    };
    for _ in 0..2 {
        assert_eq!(
            meta.control(ControlRequest::FlushDone(MapVersion(1), vec![done])).await,
            ControlReply::Done
        );
    }
    file.layout = FileLayout {
        version: LayoutVersion(2),
        content_id: ContentId(2),
        object_lineage: Lineage(0),
        last_flushed_generation: Generation(1),
        backing_object: Some(BackingObject {
            key: "dir/file".into(),
            etag: tag.quoted(),
            length: size as u64,
            truncated_to_bytes: size as u64,
        }),
        truncates: vec![],
        ..FileLayout::default()
    };
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let stats = meta.stats().await;
    assert!(stats.clean_bytes > 3_000_000 && stats.dirty_bytes <= 8192, "{stats:?}");
    assert_eq!(stats.pins, 0);
    let mut padded = model.clone();
    padded.resize(2 * CHUNK, 0);
    for chunk in 0..2 {
        let back = client.read(&file, chunk as u32, 0, CHUNK_BYTES).await;
        assert!(back == padded[chunk * CHUNK..(chunk + 1) * CHUNK], "chunk {chunk}");
    }
    // The second flush stores dirty data over the clean base.
    seal(&meta, &file).await;
    let outcome = stored(
        &meta,
        vec![put(&file, "dir/file", size as u64, PutPrecondition::IfMatch(tag.quoted()))],
    )
    .await;
    etag(&outcome[0]);
    assert!(object(&world.bucket, "dir/file").await == model);
    // The same with an empty cache: the base would come from S3, but it was replaced.
    assert_eq!(meta.control(ControlRequest::EvictClean(vec![])).await, ControlReply::Done);
    let outcome = stored(&meta, vec![put(&file, "copy", size as u64, PutPrecondition::None)]).await;
    assert_eq!(outcome, [S3UploadOutcome::BaseGone]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_file_goes_up_in_parts_and_clean_parts_are_copied() {
    let world = World::new(256 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let size = 2 * STRIPE_BYTES as usize + 3_000_000;
    let base = pattern(9, size);
    let none = ebb_bucket::WritePrecondition::None;
    let old = world.bucket.put("big", base.clone(), &Default::default(), &none).await.expect("PUT");
    let file = File::backed(1, "big", old.as_str(), size as u64);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    let mut model = base;
    // Dirty data in the second and in the last stripe.
    for (at, len) in [(STRIPE_BYTES as usize + 5_000_123, 100_000usize), (size - 50_000, 50_000)] {
        let data = pattern(at as u64, len);
        client.write(&file, (at / CHUNK) as u32, (at % CHUNK) as u32, &data).await;
        model[at..at + len].copy_from_slice(&data);
    }
    seal(&meta, &file).await;
    let upload = world.bucket.create_multipart("big", &Default::default()).await.expect("create");
    // The metadata leader has S3 copy clean stripes.
    let first = Some(0..STRIPE_BYTES);
    let copy = world.bucket.upload_part_copy("big", &upload, 1, "big", Some(&old), first).await;
    let part = |stripe: u32, part_bytes: u32| {
        ControlRequest::UploadPart(UploadPart {
            inode: file.inode,
            sealed_generation: file.generation,
            read_access_grant: file.meta_grant(),
            s3_key: "big".into(),
            upload_id: upload.as_str().into(),
            part_number: stripe + 1,
            stripe: StripeIndex(stripe),
            part_bytes,
            uses_crc32c: stripe == 1,
        })
    };
    let requests = [part(1, STRIPE_BYTES as u32), part(2, 3_000_000)];
    let calls = requests.map(|request| {
        let meta = meta.clone();
        tokio::spawn(async move { meta.control(request).await })
    });
    let mut parts = vec![copy.expect("copied")];
    for (i, call) in calls.into_iter().enumerate() {
        let ControlReply::Part(outcome) = call.await.expect("no panic") else { panic!() };
        parts.push(ebb_bucket::Part {
            number: i as u32 + 2,
            etag: etag(&outcome),
            crcs: Vec::new(),
        });
    }
    let condition = ebb_bucket::WritePrecondition::IfMatch(old.clone());
    world.bucket.complete_multipart("big", &upload, &parts, &condition).await.expect("complete");
    assert!(object(&world.bucket, "big").await == model);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aborted_flush_keeps_the_dirt_and_a_lost_reply_is_ambiguous() {
    let world = World::new(128 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let mut file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"first generation").await;
    seal(&meta, &file).await;
    use ebb_local_s3::fault::{FaultKind, FaultRule};
    world.s3.faults().try_add(FaultRule::for_next_requests(
        ebb_bucket::Operation::Put,
        1,
        FaultKind::LostReply,
    ));
    let lost = stored(&meta, vec![put(&file, "f", 16, PutPrecondition::IfAbsent)]).await;
    assert_eq!(lost, [S3UploadOutcome::Ambiguous]);
    assert_eq!(object(&world.bucket, "f").await, b"first generation");
    world.s3.faults().try_add(FaultRule::for_next_requests(
        ebb_bucket::Operation::Put,
        1,
        FaultKind::SlowDown,
    ));
    let failed = stored(&meta, vec![put(&file, "g", 16, PutPrecondition::IfAbsent)]).await;
    assert!(matches!(failed[0], S3UploadOutcome::Failed(_)), "{failed:?}");
    let aborted = vec![(file.inode, file.generation)];
    assert_eq!(
        meta.control(ControlRequest::FlushAborted(MapVersion(1), aborted)).await,
        ControlReply::Done
    );
    assert_eq!(meta.stats().await.pins, 0);
    assert_eq!(
        client.write_status(&file, 0, 0, b"x").await,
        ReplyStatus::StaleGeneration,
        "the minimum generation stays"
    );
    file.generation = Generation(2);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"SECOND").await;
    let sealed = seal(&meta, &file).await;
    assert_eq!(sealed.written_end_offset, 16);
    // A batch of two files, and of one that this node does not have.
    let mut small = File::new(2);
    small.inode = InodeId(2);
    assert_eq!(client.present(&small).await, ReplyStatus::Ok);
    client.write(&small, 0, 0, b"small").await;
    seal(&meta, &small).await;
    let outcomes = stored(
        &meta,
        vec![
            put(&file, "f", 16, PutPrecondition::None),
            put(&File::new(3), "none", 1, PutPrecondition::None),
            put(&small, "s", 5, PutPrecondition::IfAbsent),
        ],
    )
    .await;
    etag(&outcomes[0]);
    assert_eq!(outcomes[1], S3UploadOutcome::NotSealed);
    etag(&outcomes[2]);
    assert_eq!(object(&world.bucket, "f").await, b"SECONDgeneration");
    assert_eq!(object(&world.bucket, "s").await, b"small");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_is_journaled_before_the_layout_serves_and_survives() {
    let world = World::new(128 * MIB, 1).await;
    let body = pattern(1, 100_000);
    let none = ebb_bucket::WritePrecondition::None;
    let tag = world.bucket.put("k", body.clone(), &Default::default(), &none).await.expect("PUT");
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let mut file = File::backed(1, "k", tag.as_str(), 100_000);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 50_000, &pattern(2, 80_000)).await;
    client.read(&file, 0, 0, 130_000).await;
    // Truncates to 60,001 bytes and then writes far behind that, which leaves a hole.
    let old = file.clone();
    file.generation = Generation(2);
    file.layout.version = LayoutVersion(2);
    file.layout.truncates = vec![PendingTruncate {
        last_truncated_write_generation: Generation(1),
        new_size_bytes: 60_001,
    }];
    if let Some(b) = file.layout.backing_object.as_mut() {
        b.truncated_to_bytes = 60_001;
    }
    let apply = ControlRequest::ApplyLayouts(vec![file.meta_grant()]);
    assert_eq!(meta.control(apply).await, ControlReply::Done);
    assert_eq!(client.read_status(&old, 0, 0, 100).await, ReplyStatus::StaleLayout);
    assert_eq!(client.write_status(&old, 0, 90_000, b"late").await, ReplyStatus::StaleLayout);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 120_000, b"behind").await;
    let mut model = body;
    model[50_000..].copy_from_slice(&pattern(2, 80_000)[..50_000]);
    model.truncate(60_001);
    model.resize(130_000, 0);
    model[120_000..120_006].copy_from_slice(b"behind");
    assert!(client.read(&file, 0, 0, 130_000).await == model);
    node.shutdown().await;

    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 6).await;
    // The journal has the truncate's minimum generation and layout, so a delayed older grant is
    // refused.
    assert_eq!(client.present(&old).await, ReplyStatus::StaleLayout);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    assert!(client.read(&file, 0, 0, 130_000).await == model);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn warmed_ranges_need_no_s3() {
    let world = World::new(128 * MIB, 1).await;
    let body = pattern(1, 5 * MIB as usize);
    let none = ebb_bucket::WritePrecondition::None;
    let tag = world.bucket.put("k", body.clone(), &Default::default(), &none).await.expect("PUT");
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let file = File::backed(1, "k", tag.as_str(), body.len() as u64);
    let range = ByteRange { start: 0, end: u64::MAX };
    let warm = ControlRequest::Warm(file.meta_grant(), range);
    let fetched = meta.control(warm).await.into_fetched().expect("the reply to a fetch");
    let FetchOutcome::Done { headers: Some(headers), .. } = fetched else { panic!("{fetched:?}") };
    assert_eq!(headers.etag, tag.as_str());
    meta.eventually_clean(body.len() as u64).await;
    world.s3.faults().try_add(ebb_local_s3::fault::FaultRule::for_every_request(
        ebb_bucket::Operation::Get,
        ebb_local_s3::fault::FaultKind::InternalError,
    ));
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    assert!(client.read(&file, 0, 0, CHUNK_BYTES).await == body[..CHUNK]);
    assert!(client.read(&file, 1, 0, 1 << 20).await == body[CHUNK..]);
    // This data is neither cached nor available.
    let other = File { inode: InodeId(2), ..file };
    assert_eq!(client.present(&other).await, ReplyStatus::Ok);
    assert_eq!(client.read_status(&other, 0, 0, 1).await, ReplyStatus::S3Unavailable);
    node.shutdown().await;
}

/// Flips one bit in each device block that equals one of `blocks`.
fn rot(world: &World, blocks: &[&[u8]]) -> usize {
    let path = world.config.dir.join("shard-0.ebb");
    let mut device = std::fs::read(&path).expect("read");
    let mut hit = 0;
    for at in (0..device.len()).step_by(4096) {
        if blocks.iter().any(|b| device[at..at + 4096] == **b) {
            device[at + 1000] ^= 4;
            hit += 1;
        }
    }
    std::fs::write(&path, device).expect("written");
    hit
}

#[tokio::test(flavor = "multi_thread")]
async fn rotten_clean_blocks_come_back_from_s3_and_dirty_ones_are_eio() {
    let world = World::new(64 * MIB, 1).await;
    let body = pattern(1, 300_000);
    let none = ebb_bucket::WritePrecondition::None;
    let tag = world.bucket.put("k", body.clone(), &Default::default(), &none).await.expect("PUT");
    let node = world.start().await;
    world.beats(2).await;
    let clean = File::backed(1, "k", tag.as_str(), 300_000);
    let dirty = File::new(2);
    let data = pattern(2, 200_000);
    {
        let client = Client::new(&world, node.port(), 5).await;
        let meta = MetaPeer::new(&world, node.port()).await;
        assert_eq!(client.present(&clean).await, ReplyStatus::Ok);
        assert_eq!(client.present(&dirty).await, ReplyStatus::Ok);
        client.read(&clean, 0, 0, 300_000).await;
        client.write(&dirty, 0, 0, &data).await;
        meta.eventually_clean(300_000).await;
    }
    node.shutdown().await;
    let hit = rot(&world, &[&body[8192..12288], &body[40960..45056], &data[4096..8192]]);
    assert_eq!(hit, 3);

    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 6).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    assert_eq!(client.present(&clean).await, ReplyStatus::Ok);
    assert_eq!(client.present(&dirty).await, ReplyStatus::Ok);
    // First through the edge of a write, then through a read.
    client.write(&clean, 0, 8200, b"edge").await;
    let mut expected = body.clone();
    expected[8200..8204].copy_from_slice(b"edge");
    assert!(client.read(&clean, 0, 0, 300_000).await == expected);
    let stats = meta.stats().await;
    assert!(stats.checksum_errors >= 2 && stats.checksum_repairs >= 1, "{stats:?}");
    // Damaged dirty data is an error, never wrong bytes.
    assert_eq!(client.read_status(&dirty, 0, 4096, 10).await, ReplyStatus::Io);
    assert_eq!(client.write_status(&dirty, 0, 5000, b"x").await, ReplyStatus::Io);
    assert!(client.read(&dirty, 0, 8192, 100_000).await == data[8192..108_192]);
    seal(&meta, &dirty).await;
    let outcome = stored(&meta, vec![put(&dirty, "d", 200_000, PutPrecondition::None)]).await;
    assert!(matches!(outcome[0], S3UploadOutcome::Damaged(_)), "{outcome:?}");
    // After an overwrite, the data is valid again.
    let next = File { generation: Generation(2), ..dirty };
    assert_eq!(client.present(&next).await, ReplyStatus::Ok);
    client.write(&next, 0, 4096, &[7; 4096]).await;
    assert!(client.read(&next, 0, 4096, 4096).await == [7; 4096]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_rot_in_unread_blocks_and_drops_it_where_s3_has_the_bytes() {
    let mut world = World::new(64 * MIB, 1).await;
    let body = pattern(1, 300_000);
    let none = ebb_bucket::WritePrecondition::None;
    let tag = world.bucket.put("k", body.clone(), &Default::default(), &none).await.expect("PUT");
    let node = world.start().await;
    world.beats(2).await;
    let clean = File::backed(1, "k", tag.as_str(), 300_000);
    let dirty = File::new(2);
    let data = pattern(2, 200_000);
    {
        let client = Client::new(&world, node.port(), 5).await;
        let meta = MetaPeer::new(&world, node.port()).await;
        assert_eq!(client.present(&clean).await, ReplyStatus::Ok);
        assert_eq!(client.present(&dirty).await, ReplyStatus::Ok);
        client.read(&clean, 0, 0, 300_000).await;
        client.write(&dirty, 0, 0, &data).await;
        meta.eventually_clean(300_000).await;
        let stats = meta.stats().await;
        assert_eq!(stats.scrubbed_bytes, 0, "the scrub is off");
    }
    node.shutdown().await;
    let hit = rot(&world, &[&body[8192..12288], &data[4096..8192], &data[8192..12288]]);
    assert_eq!(hit, 3);

    world.config.scrub_bytes_per_s = 64 * MIB;
    world.config.scrub_rest_s = 1;
    let node = world.start().await;
    world.beats(2).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    // No client reads anything. The first pass drops the clean chunk, and so skips its rest.
    eventually_stats(&meta, "two passes", |s| s.scrub_passes >= 2).await;
    let stats = meta.stats().await;
    assert_eq!((stats.checksum_repairs, stats.damaged_blocks), (1, 2), "{stats:?}");
    assert!(stats.scrubbed_bytes >= 500_000, "{stats:?}");
    let client = Client::new(&world, node.port(), 6).await;
    assert_eq!(client.present(&clean).await, ReplyStatus::Ok);
    assert_eq!(client.present(&dirty).await, ReplyStatus::Ok);
    assert!(client.read(&clean, 0, 0, 300_000).await == body);
    // Does not check the errors: another pass may have found the dirty blocks again.
    assert_eq!(meta.stats().await.checksum_repairs, 1, "the scrub dropped it before the read");
    assert_eq!(client.read_status(&dirty, 0, 4096, 10).await, ReplyStatus::Io, "never wrong bytes");
    // After an overwrite the data is valid, and the next pass reports that.
    client.write(&dirty, 0, 4096, &[7; 8192]).await;
    let passes = meta.stats().await.scrub_passes;
    eventually_stats(&meta, "two more passes", |s| s.scrub_passes >= passes + 2).await;
    assert_eq!(meta.stats().await.damaged_blocks, 0);
    node.shutdown().await;
}

async fn eventually_stats(
    meta: &MetaPeer,
    what: &str,
    done: impl Fn(&ebb_dataplane_protocol::control::CoreStats) -> bool,
) {
    let begun = std::time::Instant::now();
    while !done(&meta.stats().await) {
        assert!(begun.elapsed() < std::time::Duration::from_secs(60), "{what}: never");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seal_ends_a_generation_also_where_nothing_was_written_yet() {
    let world = World::new(256 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let file = File::new(1);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"the first one").await;
    assert_eq!(seal(&meta, &file).await.written_end_offset, 13);
    // The first chunks of the next stripes are in other groups, of which the store knows nothing.
    for stripe in 1..5 {
        let late = client.write_status(&file, stripe * 4, 0, b"late").await;
        assert_eq!(late, ReplyStatus::StaleGeneration, "stripe {stripe}");
    }
    node.shutdown().await;
}

/// A seal names a newer map than this core has. Without that map, the seal would miss a group that
/// the core has just got.
#[tokio::test(flavor = "multi_thread")]
async fn a_fence_waits_for_the_map_it_speaks_of() {
    let world = World::new(256 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let file = File::new(1);
    // Before that, the group of the second stripe has no members.
    let far = PgId::of_chunk(file.inode, ChunkIndex(4), PGS);
    let near = PgId::of_chunk(file.inode, ChunkIndex(0), PGS);
    assert_ne!(near, far, "the inode number must be chosen so");
    let me = world.meta().map.pgs[usize::from(far.0)].members.clone();
    world.change_map(|map| map.pgs[usize::from(far.0)].members.clear()).await;
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    client.write(&file, 0, 0, b"written").await;

    let next = MapVersion(world.meta().map.version.0 + 1);
    let item = WriteGenerationSealRequest {
        inode: file.inode,
        generation_to_seal: file.generation,
        write_offset_limit: file.alloc_limit,
    };
    let asked = ControlRequest::Seal(next, vec![item]);
    let early =
        meta.connection.send_control_request(&asked, TIMEOUT).await.expect_err("no such map yet");
    assert_eq!(early.status(), Some(ReplyStatus::Busy));
    client.write(&file, 0, 0, b"not sealed").await;

    let sealing = tokio::spawn({
        let meta = meta.clone();
        async move {
            loop {
                match meta.connection.send_control_request(&asked, TIMEOUT).await {
                    Ok(reply) => return reply,
                    // The request waits only for a second; the real leader retries too.
                    Err(e) => assert_eq!(e.status(), Some(ReplyStatus::Busy)),
                }
            }
        }
    });
    world.change_map(|map| map.pgs[usize::from(far.0)].members.clone_from(&me)).await;
    assert!(matches!(sealing.await.expect("no panic"), ControlReply::Sealed(_)));
    // The core leads another group now, so it knows no layout any more.
    assert_eq!(client.write_status(&file, 4, 0, b"late").await, ReplyStatus::NeedGrant);
    assert_eq!(client.present(&file).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&file, 4, 0, b"late").await, ReplyStatus::StaleGeneration);
    node.shutdown().await;
}

/// This core never got the result of a flush. It may serve the flushed bytes unless another client
/// replaced the object, or the core cannot know that. The objects here have other bytes, to show
/// which ones the core serves.
#[tokio::test(flavor = "multi_thread")]
async fn flushed_bytes_are_served_before_the_result_arrives_though_groups_come() {
    let world = World::new(128 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let mut client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let group = |inode: u64| PgId::of_chunk(InodeId(inode), ChunkIndex(0), PGS);
    let mut inodes = (1..).filter(|n| group(*n) != PgId(0) && group(*n) != PgId(1));
    let mut next = || inodes.next().expect("endless");
    let (kept, outside) = (next(), next());
    let anew = inodes.find(|n| ![group(kept), group(outside)].contains(&group(*n))).expect("some");

    let (written, other) = (pattern(1, 50_000), pattern(2, 50_000));
    let none = ebb_bucket::WritePrecondition::None;
    let mut files = Vec::new();
    for inode in [kept, outside, anew] {
        let file = File::new(inode);
        assert_eq!(client.present(&file).await, ReplyStatus::Ok);
        client.write(&file, 0, 0, &written).await;
        seal(&meta, &file).await;
        let key = format!("f{inode}");
        let tag = world.bucket.put(&key, other.clone(), &Default::default(), &none).await;
        let mut after = File::backed(inode, &key, tag.expect("PUT").as_str(), 50_000);
        after.layout.version = LayoutVersion(2);
        after.layout.content_id = ContentId(2);
        after.layout.last_flushed_generation = Generation(1);
        after.layout.object_lineage = Lineage(u64::from(inode == outside));
        files.push(after);
    }
    // The first file's group does not change, but the core gets another group. The group of the
    // last file gets a new primary term.
    world
        .change_map(|map| {
            let since = map.version;
            for pg in [PgId(0), group(anew)] {
                map.pgs[usize::from(pg.0)].since_map_version = since;
            }
        })
        .await;
    client.map_version = world.meta().map.version;
    let expected = [(&written, 50_000), (&other, 0), (&other, 0)];
    for (file, (bytes, dirty)) in files.iter_mut().zip(expected) {
        file.least_map = client.map_version;
        let before = meta.stats().await;
        assert_eq!(client.present(file).await, ReplyStatus::Ok);
        let read = client.read(file, 0, 0, 50_000).await;
        assert!(read == *bytes, "inode {}", file.inode.0);
        let after = meta.stats().await;
        assert_eq!(after.misses - before.misses, u64::from(dirty == 0), "inode {}", file.inode.0);
    }
    node.shutdown().await;
}

/// R96. A seal leaves a minimum generation in each group that the file may reach, also if it has no
/// data there.
#[tokio::test(flavor = "multi_thread")]
async fn empty_scopes_are_forgotten_only_in_new_primary_terms() {
    let world = World::new(64 * MIB, 1).await;
    let node = world.start().await;
    world.beats(2).await;
    let mut client = Client::new(&world, node.port(), 5).await;
    let meta = MetaPeer::new(&world, node.port()).await;
    let (mut dirty, old) = (File::new(1), File::new(2));
    for file in [&dirty, &old] {
        assert_eq!(client.present(file).await, ReplyStatus::Ok);
    }
    client.write(&dirty, 0, 0, b"not in S3").await;
    let membership_requests =
        || world.meta().membership_requests[&NODE].cores_requesting_new_primary_term.clone();
    assert_eq!(membership_requests(), []);
    for first in (2..10_000 / u64::from(PGS)).step_by(100) {
        let inodes = (first..first + 100).map(InodeId);
        let (generation_to_seal, write_offset_limit) = (old.generation, old.alloc_limit);
        let seals = inodes.clone().map(|inode| WriteGenerationSealRequest {
            inode,
            generation_to_seal,
            write_offset_limit,
        });
        meta.control(ControlRequest::Seal(MapVersion(1), seals.collect())).await;
        let aborts = inodes.map(|inode| (inode, generation_to_seal)).collect();
        meta.control(ControlRequest::FlushAborted(MapVersion(1), aborts)).await;
    }
    let me = CoreRef { node: NODE, core: CoreId(0) };
    eventually("the core asks for new primary terms", || {
        membership_requests() == [(me, MapVersion(1))]
    })
    .await;

    // One group keeps its lead, so an old grant still passes there.
    let kept = usize::from(PgId::of_stripe(old.inode, StripeIndex(0), PGS).0);
    let begin_leads = |map: &mut ClusterMap, but: Option<usize>| {
        for (at, group) in map.pgs.iter_mut().enumerate() {
            group.epoch = PgEpoch(map.version.0);
            if Some(at) != but {
                group.since_map_version = map.version;
            }
        }
    };
    world.change_map(|map| begin_leads(map, Some(kept))).await;
    eventually("the core asks again", || membership_requests() == [(me, MapVersion(2))]).await;
    (client.map_version, client.epoch) = (MapVersion(2), PgEpoch(2));
    assert_eq!(client.present(&old).await, ReplyStatus::Ok);
    assert_eq!(client.write_status(&old, 0, 0, b"late").await, ReplyStatus::StaleGeneration);

    world.change_map(|map| begin_leads(map, None)).await;
    (client.map_version, client.epoch) = (MapVersion(3), PgEpoch(3));
    dirty.least_map = MapVersion(3);
    for file in [&dirty, &old] {
        assert_eq!(client.present(file).await, ReplyStatus::Ok);
    }
    assert_eq!(client.write_status(&old, 0, 0, b"late").await, ReplyStatus::StaleEpoch);
    // Journaled after the record that forgets the minimum generations.
    client.write(&dirty, 0, 9, b" yet").await;
    assert_eq!(client.read(&dirty, 0, 0, 13).await, b"not in S3 yet");
    world.beats(3).await;
    assert_eq!(membership_requests(), []);
}
