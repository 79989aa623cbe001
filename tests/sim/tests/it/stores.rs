//! The simulated stores of Google and Azure serve the product's drivers.

use bytes::Bytes;
use ebb_bucket::probe::probe_s3_capabilities;
use ebb_bucket::{Bucket, ErrorKind, ListRequest, Metadata, StoreKind, WritePrecondition};
use ebb_sim::s3::{S3Faults, S3Features, S3Server};

const CLOUDS: [StoreKind; 2] = [StoreKind::Google, StoreKind::Azure];
const IF_ABSENT: WritePrecondition = WritePrecondition::IfAbsent;

/// Runs `test` on a new store of each of these kinds, with a client for it.
fn run<F: Future<Output = ()> + 'static>(stores: &[StoreKind], test: fn(S3Server, Bucket) -> F) {
    for &store in stores {
        ebb_sim::test(move || async move {
            let s3 = S3Server::start();
            s3.set_features(S3Features::default().with_store(store));
            let bucket = Bucket::connect_through(s3.bucket_config(), Some(s3.http_client())).await;
            test(s3, bucket).await;
        });
    }
}

#[test]
fn the_probe_finds_the_features_of_each_cloud() {
    run(&CLOUDS, |s3, bucket| async move {
        bucket.check_access().await.expect("a bucket");
        let found = probe_s3_capabilities(&bucket, "test").await.expect("a probe");
        assert_eq!(found, s3.features().capabilities);
        assert_eq!((s3.keys(), s3.has_pending_effects()), (vec![], false));
    });
}

#[test]
fn a_copy_has_the_same_bytes_and_metadata_and_another_version() {
    run(&CLOUDS, |s3, bucket| async move {
        let (key, body) = ("a b/ü+%&<", Bytes::from_static(b"\r\n\r\n--bytes\r\n"));
        let pairs = [("mode", "644"), (":content-type", "a/b")];
        let metadata = Metadata::from(pairs.map(|(k, v)| (k.to_owned(), v.to_owned())));
        let etag = bucket.put(key, body.clone(), &metadata, &IF_ABSENT).await.expect("a PUT");
        let made = bucket.copy(key, Some(&etag), "copy", None, &IF_ABSENT).await.expect("a COPY");
        assert_ne!(made, etag);
        assert_eq!(s3.keys(), [key, "copy"]);
        let found = bucket.head("copy").await.expect("a HEAD");
        assert_eq!((found.size, &found.etag), (body.len() as u64, &made));
        assert_eq!([&found.metadata["mode"], &found.metadata[":content-type"]], ["644", "a/b"]);
        let tail = bucket.get_bytes("copy", Some(&made), 2..u64::MAX).await.expect("a GET");
        assert_eq!(tail, body.slice(2..));
    });
}

#[test]
fn empty_and_short_pages_of_a_cloud_skip_no_entry() {
    run(&CLOUDS, |s3, bucket| async move {
        for key in ["d", "d/", "d/a", "d/b.txt", "d/b/1", "d/b/2", "d/c/1", "d/e", "e"] {
            s3.put(key, Bytes::new());
        }
        let (empty_page_share, short_page_share) = (0.5, 0.8);
        s3.set_faults(S3Faults { empty_page_share, short_page_share, ..S3Faults::default() });
        let (delimiter, start_after) = (Some("/".to_owned()), Some("d/a".to_owned()));
        let mut request =
            ListRequest { prefix: "d/".into(), delimiter, start_after, ..ListRequest::default() };
        let mut names = Vec::new();
        loop {
            let page = bucket.list(&request).await.expect("a page");
            names.extend(page.objects.into_iter().map(|object| object.key).chain(page.prefixes));
            request.continuation_token = page.next_continuation_token;
            if request.continuation_token.is_none() {
                break;
            }
        }
        names.sort();
        assert_eq!(names, ["d/b.txt", "d/b/", "d/c/", "d/e"]);
    });
}

/// Google joins only 32 objects at a time.
#[test]
fn an_upload_of_many_parts_leaves_only_its_object() {
    run(&CLOUDS, |s3, bucket| async move {
        let upload = bucket.create_multipart("key", &Metadata::new()).await.expect("an upload");
        let mut parts = Vec::new();
        for number in 1..=40u8 {
            let part = bucket.upload_part("key", &upload, number.into(), vec![number]).await;
            parts.push(part.expect("a part"));
        }
        bucket.complete_multipart("key", &upload, &parts, &IF_ABSENT).await.expect("an object");
        assert_eq!(s3.get("key").expect("an object").body, Vec::from_iter(1..=40u8));
        assert_eq!(s3.keys(), ["key"]);
    });
}

#[test]
fn another_writer_on_azure_drops_the_blocks_of_an_upload() {
    run(&[StoreKind::Azure], |s3, bucket| async move {
        let upload = bucket.create_multipart("key", &Metadata::new()).await.expect("an upload");
        let parts = [bucket.upload_part("key", &upload, 1, vec![1u8]).await.expect("a part")];
        s3.put("key", Bytes::new());
        s3.delete("key");
        let refused = bucket.complete_multipart("key", &upload, &parts, &IF_ABSENT).await;
        assert_eq!(refused.err().map(|error| error.kind), Some(ErrorKind::Conflict));
    });
}
