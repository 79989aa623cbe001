//! The simulated S3 serves the real S3 client, and its faults have the effects that they promise.

use bytes::Bytes;
use ebb_bucket::probe::probe_s3_capabilities;
use ebb_bucket::{Bucket, ErrorKind, Etag, ListRequest, Metadata, S3Error, WritePrecondition};
use ebb_sim::os::{self, Link, Machine, RunOptions};
use ebb_sim::s3::{S3Faults, S3Features, S3Server};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const MIB: usize = 1 << 20;

/// Runs `test` for each of the first `seeds` seeds, with a new S3 and a client for it.
fn run<F: Future<Output = ()> + 'static>(seeds: u64, test: fn(S3Server, Bucket) -> F) {
    for seed in 0..seeds {
        let outcome = os::run(RunOptions::new(seed), move || async move {
            let s3 = S3Server::start();
            let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
            test(s3, bucket).await;
        });
        if let Err(why) = outcome.result {
            panic!("{}\nseed {seed}: {why}", outcome.last_lines.join("\n"));
        }
    }
}

fn pattern(length: usize) -> Bytes {
    let mut bytes = Vec::from_iter(0..251u8).repeat(length / 251 + 1);
    bytes.truncate(length);
    bytes.into()
}

async fn put(bucket: &Bucket, key: &str, body: Bytes) -> Result<Etag, S3Error> {
    bucket.put(key, body, &Metadata::new(), &WritePrecondition::IfAbsent).await
}

fn error_kind<T>(result: Result<T, S3Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind)
}

/// Returns the keys and common prefixes of all pages, in order.
async fn list_all(bucket: &Bucket, mut request: ListRequest) -> Vec<String> {
    let mut names = Vec::new();
    loop {
        let page = bucket.list(&request).await.expect("a page");
        names.extend(page.objects.into_iter().map(|object| object.key).chain(page.prefixes));
        request.continuation_token = page.next_continuation_token;
        if request.continuation_token.is_none() {
            names.sort();
            return names;
        }
    }
}

#[test]
fn the_probe_finds_the_features_of_each_server() {
    run(12, |s3, bucket| async move {
        let features = S3Features::draw();
        s3.set_features(features.clone());
        let found = probe_s3_capabilities(&bucket, "test").await.expect("a probe");
        assert_eq!(found, features.capabilities);
        assert_eq!((s3.keys(), s3.open_uploads(), s3.has_pending_effects()), (vec![], 0, false));
    });
}

#[test]
fn objects_keep_their_keys_bytes_and_metadata() {
    run(1, |s3, bucket| async move {
        let (key, copy, body) = ("a b/ü+%&<'\"", " ", pattern(3 * MIB));
        let pairs = [("mode", "644"), (":content-type", "a/b"), (":x-amz-tagging", "k=v%20w")];
        let metadata = Metadata::from(pairs.map(|(k, v)| (k.to_owned(), v.to_owned())));
        let absent = WritePrecondition::IfAbsent;
        let etag = bucket.put(key, body.clone(), &metadata, &absent).await.expect("a PUT");
        bucket.copy(key, Some(&etag), copy, None, &absent).await.expect("a COPY");
        assert_eq!(list_all(&bucket, ListRequest::default()).await, [copy, key]);
        let deleted = bucket.delete_many(&[(key, etag.clone())]).await;
        assert!(matches!(deleted.as_deref(), Ok([Ok(())])));
        assert_eq!(s3.keys(), [copy]);

        let found = bucket.head(copy).await.expect("a HEAD");
        assert_eq!((found.size, &found.etag), (body.len() as u64, &etag));
        assert_eq!([&found.metadata["mode"], &found.metadata[":content-type"]], ["644", "a/b"]);
        let tags = bucket.tags_and_acl_as_headers(copy).await.expect("tags");
        assert_eq!(Vec::from_iter(tags.values()), ["k=v%20w"]);
        let tail = bucket.get_bytes(copy, Some(&etag), 1000..u64::MAX).await.expect("a GET");
        assert!(tail == body[1000..]);
        assert_eq!(s3.changes().len(), 3);
    });
}

#[test]
fn an_upload_joins_sent_and_copied_parts() {
    run(1, |s3, bucket| async move {
        s3.set_features(S3Features { page_entries_max: 1, ..S3Features::default() });
        let (source, none) = (pattern(6 * MIB), Metadata::new());
        s3.put("source", source.clone());
        let upload = bucket.create_multipart("key", &none).await.expect("an upload");
        bucket.create_multipart("key", &none).await.expect("another upload");
        let range = Some(1..1 + 5 * MIB as u64);
        let parts = [
            bucket.upload_part_copy("key", &upload, 1, "source", None, range).await,
            bucket.upload_part("key", &upload, 2, b"end").await,
            bucket.upload_part("key", &upload, 3, b"unused").await,
        ];
        let parts = parts.map(|part| part.expect("a part"));
        assert_eq!(bucket.list_parts("key", &upload).await.expect("parts").len(), 3);
        assert_eq!(bucket.list_multipart_uploads("k").await.expect("uploads").len(), 2);
        let complete =
            |parts| bucket.complete_multipart("key", &upload, parts, &WritePrecondition::IfAbsent);
        assert_eq!(error_kind(complete(&parts).await), Some(ErrorKind::Invalid), "a small part");
        assert_eq!(complete(&parts[..2]).await.ok(), Etag::of_parts(&parts[..2]));
        assert!(s3.get("key").expect("an object").body == [&source[1..=5 * MIB], b"end"].concat());
        assert_eq!(s3.open_uploads(), 1);
    });
}

#[test]
fn empty_and_short_pages_skip_no_entry() {
    run(5, |s3, bucket| async move {
        for key in ["d", "d/", "d/a", "d/b.txt", "d/b/1", "d/b/2", "d/c/1", "d/e", "e"] {
            s3.put(key, Bytes::new());
        }
        s3.set_faults(S3Faults {
            empty_page_share: 0.5,
            short_page_share: 0.8,
            ..S3Faults::default()
        });
        assert_eq!(list_all(&bucket, ListRequest::default()).await, s3.keys());
        let mut request =
            ListRequest { prefix: "d/".into(), delimiter: Some("/".into()), ..Default::default() };
        let all = ["d/", "d/a", "d/b.txt", "d/b/", "d/c/", "d/e"];
        assert_eq!(list_all(&bucket, request.clone()).await, all);
        request.start_after = Some("d/b/1".into());
        assert_eq!(list_all(&bucket, request).await, all[4..]);
    });
}

#[test]
fn only_an_ambiguous_error_hides_an_effect() {
    run(10, |s3, bucket| async move {
        let mut results = Vec::new();
        for key in (0..20).map(|number| number.to_string()) {
            s3.set_faults(S3Faults::draw());
            results.push((error_kind(put(&bucket, &key, pattern(10)).await), key));
        }
        while s3.has_pending_effects() {
            sleep(SECOND).await;
        }
        for (error, key) in results.into_iter().filter(|r| r.0 != Some(ErrorKind::Ambiguous)) {
            assert_eq!(s3.get(&key).is_some(), error.is_none(), "{key}: {error:?}");
        }
    });
}

#[test]
fn a_server_that_is_away_has_certainly_done_nothing() {
    run(1, |s3, bucket| async move {
        s3.set_faults(S3Faults { is_away: true, ..S3Faults::default() });
        assert_eq!(error_kind(put(&bucket, "key", pattern(1)).await), Some(ErrorKind::Connect));
    });
}

#[test]
fn a_late_effect_comes_at_most_ten_seconds_after_the_signature_has_expired() {
    run(5, |s3, bucket| async move {
        put(&bucket, "key", pattern(1)).await.expect("a PUT");
        s3.set_faults(S3Faults {
            late_share: 1.0,
            delay_max: 9_000 * SECOND,
            ..S3Faults::default()
        });
        let (short_lived, began) = (bucket.with_short_lived_signatures(), os::now());
        let deleted = short_lived.expect("S3's time").delete("key", None).await;
        assert_eq!(error_kind(deleted), Some(ErrorKind::Ambiguous));
        sleep(30 * SECOND).await;
        let took = s3.changes()[1].time - began;
        assert!((20 * SECOND..25 * SECOND).contains(&took), "{took:?}");
    });
}

#[test]
fn a_request_outlives_its_caller_only_if_the_whole_body_was_sent() {
    run(1, |s3, bucket| async move {
        let machine = Machine::new("caller");
        machine.set_link(Link { bytes_per_s: 100_000, ..Link::default() });
        let caller = machine.start_process("caller");
        caller.spawn_detached(async move {
            let large = put(&bucket, "large", pattern(4 * MIB));
            let _ = tokio::join!(put(&bucket, "small", pattern(MIB / 2)), large);
        });
        sleep(SECOND).await;
        caller.kill();
        assert!(s3.keys().is_empty() && s3.has_pending_effects());
        sleep(60 * SECOND).await;
        assert_eq!((s3.keys(), s3.has_pending_effects()), (vec!["small".to_owned()], false));
    });
}

#[test]
fn a_download_takes_the_time_of_its_link_and_fails_if_it_is_cut() {
    run(3, |s3, bucket| async move {
        s3.machine().set_link(Link { bytes_per_s: 10_000, ..Link::default() });
        s3.put("key", pattern(500_000));
        let (began, get) = (Instant::now(), || bucket.get_bytes("key", None, 0..500_000));
        assert!(get().await.expect("a GET") == pattern(500_000));
        assert_eq!(began.elapsed().as_secs(), 50);
        s3.set_faults(S3Faults { cut_body_share: 1.0, ..S3Faults::default() });
        assert!(matches!(error_kind(get().await), Some(ErrorKind::Integrity | ErrorKind::Timeout)));
    });
}
