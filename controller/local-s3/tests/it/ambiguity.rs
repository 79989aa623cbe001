//! Lost replies, server errors and cut bodies: which errors the client returns, and how a HEAD
//! resolves them (I3). The faults come from the server's own switches.

use std::time::{Duration, Instant};

use crate::common::{ALWAYS, Random, World, client_with, none, world};
use ebb_bucket::{
    Bucket, ErrorKind, Metadata, ObjectVersion, ObjectWriterTag, Operation, S3Error,
    WritePrecondition,
};
use ebb_local_s3::fault::{FaultKind, FaultRule};

fn tag(nonce: u128) -> (ObjectWriterTag, Metadata) {
    let tag = ObjectWriterTag { cluster: 1, inode: 2, generation: 3, nonce };
    let mut metadata = Metadata::new();
    tag.write_to_metadata(&mut metadata);
    (tag, metadata)
}

#[track_caller]
fn is<T: std::fmt::Debug>(result: Result<T, S3Error>, kind: ErrorKind) {
    let error = result.expect_err("must fail");
    assert_eq!(error.kind, kind, "{error}");
}

fn strike(w: &World, op: Operation, kind: FaultKind) {
    assert!(w.server.faults().try_add(FaultRule::for_next_requests(op, 1, kind)));
}

async fn nonce_there(b: &Bucket, key: &str) -> Option<u128> {
    match b.head(key).await {
        Ok(info) => ObjectWriterTag::from_metadata(&info.metadata).map(|t| t.nonce),
        Err(e) if e.is_not_found() => None,
        Err(e) => panic!("{e}"),
    }
}

#[tokio::test]
async fn lost_reply_of_put_is_ambiguous_and_the_nonce_resolves_it() {
    let w = world().await;
    for (nonce, fault, happened) in [
        (1, FaultKind::LostReply, true),
        (2, FaultKind::InternalErrorAfter, true),
        (3, FaultKind::LostRequest, false),
        (4, FaultKind::InternalError, false),
    ] {
        let key = format!("k{nonce}");
        let (_, metadata) = tag(nonce);
        strike(&w, Operation::Put, fault);
        is(w.bucket.put(&key, b"data", &metadata, &ALWAYS).await, ErrorKind::Ambiguous);
        let there = nonce_there(&w.bucket, &key).await;
        assert_eq!(there, happened.then_some(nonce), "{key}");
    }
    assert_eq!(w.server.faults().injected_count(), 4, "a mutation is sent once, never retried");
}

#[tokio::test]
async fn lost_reply_on_a_used_connection_is_not_retried_either() {
    let w = world().await;
    for n in 0..3 {
        w.bucket.put("warm", vec![n], &none(), &ALWAYS).await.expect("put");
    }
    strike(&w, Operation::Put, FaultKind::LostRequest);
    is(w.bucket.put("k", b"x", &none(), &ALWAYS).await, ErrorKind::Ambiguous);
    is(w.bucket.head("k").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn lost_reply_of_complete_is_ambiguous_and_the_nonce_resolves_it() {
    let w = world().await;
    let (b, (_, metadata)) = (&w.bucket, tag(7));
    let upload = b.create_multipart("k", &metadata).await.expect("create");
    let parts = [b.upload_part("k", &upload, 1, b"part").await.expect("part")];
    strike(&w, Operation::CompleteMultipart, FaultKind::LostReply);
    let reply = b.complete_multipart("k", &upload, &parts, &WritePrecondition::IfAbsent).await;
    is(reply, ErrorKind::Ambiguous);
    assert_eq!(nonce_there(b, "k").await, Some(7));
    // A second Complete is refused: the upload is gone, and nothing is overwritten.
    let again = b.complete_multipart("k", &upload, &parts, &WritePrecondition::IfAbsent).await;
    is(again, ErrorKind::NotFound);

    let upload = b.create_multipart("never", &metadata).await.expect("create");
    let parts = [b.upload_part("never", &upload, 1, b"part").await.expect("part")];
    strike(&w, Operation::CompleteMultipart, FaultKind::LostRequest);
    is(b.complete_multipart("never", &upload, &parts, &ALWAYS).await, ErrorKind::Ambiguous);
    assert_eq!(nonce_there(b, "never").await, None);
    // The abort is the fence: after it, the lost Complete can never succeed.
    b.abort_multipart("never", &upload).await.expect("aborted");
    is(b.complete_multipart("never", &upload, &parts, &ALWAYS).await, ErrorKind::NotFound);
}

#[tokio::test]
async fn lost_reply_of_delete_is_ambiguous_and_a_lookup_resolves_it() {
    let w = world().await;
    for (key, fault, gone) in [
        ("a", FaultKind::LostReply, true),
        ("b", FaultKind::LostRequest, false),
        ("c", FaultKind::InternalErrorAfter, true),
    ] {
        let (_, metadata) = tag(9);
        let etag = w.bucket.put(key, b"data", &metadata, &ALWAYS).await.expect("put");
        strike(&w, Operation::Delete, fault);
        is(w.bucket.delete(key, Some(&etag)).await, ErrorKind::Ambiguous);
        assert_eq!(nonce_there(&w.bucket, key).await, (!gone).then_some(9), "{key}");
        w.bucket.delete(key, Some(&etag)).await.expect("a repeated delete succeeds");
    }
}

#[tokio::test]
async fn a_late_reply_to_a_mutation_is_ambiguous() {
    let w = world().await;
    let short_timeouts = client_with(&w.server, |c| c.timeouts.request_ms = 3_000).await;
    let (_, metadata) = tag(5);
    strike(&w, Operation::Put, FaultKind::DelayReply { ms: 30_000 });
    is(short_timeouts.put("k", b"data", &metadata, &ALWAYS).await, ErrorKind::Ambiguous);
    assert_eq!(nonce_there(&w.bucket, "k").await, Some(5));
    let slow =
        FaultRule::for_next_requests(Operation::Head, 1, FaultKind::DelayReply { ms: 30_000 });
    assert!(w.server.faults().try_add(slow));
    short_timeouts.head("k").await.expect("a read with a late reply is retried");
}

#[tokio::test]
async fn slow_down_is_certain_and_waited_out_for_a_while() {
    let w = world().await;
    let short_timeouts = client_with(&w.server, |c| c.timeouts.throttled_ms = 0).await;
    strike(&w, Operation::Put, FaultKind::SlowDown);
    is(short_timeouts.put("k", vec![1; 3 << 20], &none(), &ALWAYS).await, ErrorKind::Throttled);
    is(w.bucket.head("k").await, ErrorKind::NotFound);
    assert!(w.server.faults().try_add(FaultRule::for_next_requests(
        Operation::Put,
        3,
        FaultKind::SlowDown
    )));
    w.bucket.put("k", vec![1; 3 << 20], &none(), &ALWAYS).await.expect("the fourth try");
}

#[tokio::test]
async fn a_short_lived_request_is_accepted_at_once() {
    let w = world().await;
    w.bucket.put("k", b"data", &none(), &ALWAYS).await.expect("put");
    w.bucket
        .with_short_lived_signatures()
        .expect("the server's time")
        .delete("k", None)
        .await
        .expect("deleted");
    is(w.bucket.head("k").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn reads_are_tried_again_and_not_for_ever() {
    let w = world().await;
    w.bucket.put("k", b"data", &none(), &ALWAYS).await.expect("put");
    for fault in [
        FaultKind::InternalError,
        FaultKind::SlowDown,
        FaultKind::LostReply,
        FaultKind::LostRequest,
    ] {
        for op in [Operation::Head, Operation::Get, Operation::List] {
            assert!(w.server.faults().try_add(FaultRule::for_next_requests(op, 2, fault.clone())));
        }
        w.bucket.head("k").await.expect("third try");
        w.bucket.get_bytes("k", None, 0..4).await.expect("third try");
        w.bucket.list(&Default::default()).await.expect("third try");
        assert!(w.server.faults().remaining_rules().is_empty());
    }
    assert!(
        w.server
            .faults()
            .try_add(FaultRule::for_every_request(Operation::Head, FaultKind::InternalError))
    );
    let before = w.server.faults().injected_count();
    is(w.bucket.head("k").await, ErrorKind::Server);
    assert_eq!(w.server.faults().injected_count() - before, 4, "read_attempts");
}

#[tokio::test]
async fn a_truncated_body_is_an_integrity_error_never_short_data() {
    let w = world().await;
    let data = Random::new(3).bytes(2_000_000);
    w.bucket.put("k", data.clone(), &none(), &ALWAYS).await.expect("put");
    let once = client_with(&w.server, |c| c.read_attempts = 1).await;
    for bytes in [0, 1, 1000, 1_999_999] {
        let cut = FaultRule::for_next_requests(Operation::Get, 1, FaultKind::Truncate { bytes });
        assert!(w.server.faults().try_add(cut));
        let body = once.get("k", None, None).await.expect("the reply's headers arrive");
        is(body.collect().await.map(|b| b.len()), ErrorKind::Integrity);
    }
    // Reads into memory are retried as often as other reads.
    let cut =
        FaultRule::for_next_requests(Operation::Get, 3, FaultKind::Truncate { bytes: 700_000 });
    assert!(w.server.faults().try_add(cut));
    let whole = w.bucket.get_bytes("k", None, 0..2_000_000).await.expect("fourth try");
    assert!(whole[..] == data[..]);
    let cut =
        FaultRule::for_every_request(Operation::Get, FaultKind::Truncate { bytes: 1_000_000 });
    assert!(w.server.faults().try_add(cut));
    let body = w.bucket.get_bytes("k", None, 0..2_000_000).await;
    is(body.map(|b| b.len()), ErrorKind::Integrity);
}

#[tokio::test]
async fn a_flipped_bit_is_read_again_and_never_handed_out() {
    let w = world().await;
    let other_client = client_with(&w.server, |c| c.content_md5 = false).await;
    let data = Random::new(5).bytes(1_500_000);
    let etag = w.bucket.put("ours", data.clone(), &none(), &ALWAYS).await.expect("put");
    other_client.put("theirs", data.clone(), &none(), &ALWAYS).await.expect("put");
    let flip = |remaining_injections, byte| FaultRule {
        remaining_injections,
        ..FaultRule::for_every_request(Operation::Get, FaultKind::Flip { byte })
    };
    let ranges = [(0, 1_500_000), (0, 262_144), (262_144, 524_288), (1_310_720, 1_500_000), (0, 5)];
    for (start, end) in ranges {
        assert!(w.server.faults().try_add(flip(Some(2), 0)));
        let got = w.bucket.get_bytes("ours", Some(&etag), start..end).await.expect("third try");
        assert!(got[..] == data[start as usize..end as usize], "{start}..{end}");
        assert!(w.server.faults().remaining_rules().is_empty());
    }
    // A foreign object has a checksum only of its whole content.
    assert!(w.server.faults().try_add(flip(Some(1), 9)));
    let got = w.bucket.get_bytes("theirs", None, 0..1_500_000).await.expect("second try");
    assert!(got[..] == data[..]);
    assert!(w.server.faults().try_add(flip(Some(1), 9)));
    let body = w.bucket.get("theirs", None, None).await.expect("the headers are right");
    is(body.collect().await.map(|b| b.len()), ErrorKind::Corrupt);
    assert!(w.server.faults().try_add(flip(None, 70_000)));
    is(w.bucket.get_bytes("ours", None, 0..262_144).await.map(|b| b.len()), ErrorKind::Corrupt);
    w.server.faults().clear();
    // Another client kept our metadata and replaced the bytes: that is not a damaged link.
    let kept = w.bucket.head("ours").await.expect("there").metadata;
    assert!(kept.contains_key("ebb-crc"));
    let other = Random::new(6).bytes(1_500_000);
    other_client.put("ours", other.clone(), &kept, &ALWAYS).await.expect("put");
    let got = w.bucket.get_bytes("ours", None, 262_144..524_288).await.expect("new bytes");
    assert!(got[..] == other[262_144..524_288]);
}

#[tokio::test]
async fn each_piece_of_a_long_get_is_verified_and_only_a_bad_piece_costs_further_gets() {
    const MIB: u64 = 1 << 20;
    let w = world().await;
    let (size, end) = (4 * MIB + 70_000, 4 * MIB + 5);
    let data = Random::new(7).bytes(size as usize);
    let etag = w.bucket.put("k", data.clone(), &none(), &ALWAYS).await.expect("put");
    let object = ObjectVersion { key: "k", etag: &etag, size };
    for (fault, gets) in [
        (FaultKind::Delay { ms: 0 }, 1),
        (FaultKind::Flip { byte: MIB + 7 }, 3),
        (FaultKind::Truncate { bytes: 2 * MIB + 600_000 }, 3),
        (FaultKind::Flip { byte: size - 1 }, 2),
    ] {
        strike(&w, Operation::Get, fault.clone());
        let (before, mut open_get) = (w.bucket.request_counts().get, None);
        for start in (0..end).step_by(MIB as usize) {
            let piece = start..end.min(start + MIB);
            let mut got = vec![0; (piece.end - start) as usize];
            let take = |at: usize, bytes: &[u8]| got[at..][..bytes.len()].copy_from_slice(bytes);
            let read = w.bucket.read_verified_piece(object, piece.clone(), end, open_get, take);
            open_get = read.await.expect("a piece").open_get;
            assert!(got[..] == data[start as usize..piece.end as usize], "{fault:?}: {piece:?}");
        }
        assert!(open_get.is_none(), "{fault:?}: the GET is still open");
        assert_eq!(w.bucket.request_counts().get - before, gets, "{fault:?}");
    }
}

/// The client breaks off by itself, so the error is not the server's refusal (R219).
#[tokio::test]
async fn no_byte_of_a_large_put_is_sent_after_its_signature_has_expired() {
    let w = world().await;
    w.bucket.check_access().await.expect("S3 tells its time");
    let long_ago = w.bucket.server_time_s().map(|now| now - 100);
    let (bucket, body) = (w.bucket.with_signature_expiry(long_ago), vec![1; 3 << 20]);
    is(bucket.put("k", body, &none(), &ALWAYS).await, ErrorKind::Ambiguous);
    is(w.bucket.head("k").await, ErrorKind::NotFound);
}

#[tokio::test]
async fn a_wrong_etag_in_a_reply_is_looked_up() {
    let w = world().await;
    strike(&w, Operation::Put, FaultKind::WrongEtag);
    let etag = w.bucket.put("k", b"data", &none(), &ALWAYS).await.expect("put");
    assert_eq!(etag, w.bucket.head("k").await.expect("there").etag);
}

#[tokio::test]
async fn a_refused_connection_is_certain_for_mutations_too() {
    let config = ebb_bucket::BucketConfig::new("tide")
        .with_endpoint("http://127.0.0.1:1")
        .with_credentials("a", "b");
    let bucket = Bucket::connect(config).await;
    let begun = Instant::now();
    is(bucket.put("k", b"x", &none(), &ALWAYS).await, ErrorKind::Connect);
    is(bucket.head("k").await, ErrorKind::Connect);
    assert!(begun.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn wrong_keys_and_wrong_buckets_have_their_own_words() {
    let w = world().await;
    let other_client =
        client_with(&w.server, |c| *c = c.clone().with_credentials("no", "no")).await;
    is(other_client.check_access().await, ErrorKind::Denied);
    is(other_client.put("k", b"x", &none(), &ALWAYS).await, ErrorKind::Denied);
    let forger = client_with(&w.server, |c| *c = c.clone().with_credentials("ebbkey", "no")).await;
    is(forger.put("k", b"x", &none(), &ALWAYS).await, ErrorKind::Credentials);
    is(forger.list(&Default::default()).await, ErrorKind::Credentials);
    let lost = client_with(&w.server, |c| c.bucket = "nowhere".into()).await;
    is(lost.check_access().await, ErrorKind::NoSuchBucket);
    is(lost.put("k", b"x", &none(), &ALWAYS).await, ErrorKind::NoSuchBucket);
    is(lost.list(&Default::default()).await, ErrorKind::NoSuchBucket);
    lost.create_if_missing().await.expect("created");
    lost.create_if_missing().await.expect("it exists already");
    lost.put("k", b"x", &none(), &ALWAYS).await.expect("now there");
}
