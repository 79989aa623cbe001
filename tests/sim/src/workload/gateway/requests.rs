//! The requests of one S3 caller. Each is recorded in its key's history, and a round ends at its
//! first error.

use super::{CALLER_PAUSE, connect_to_gateways};
use crate::oracles::objects::{Answer, Condition, Request, Version};
use crate::oracles::require;
use crate::os::{self, Machine, pick, rng};
use crate::workload::key_folder::{Folder, Key};
use crate::workload::shared::Shared;
use bytes::Bytes;
use ebb_bucket::{
    Bucket, ErrorKind, Etag, ListRequest, ListedObject, Metadata, ObjectInfo, PART_BYTES_MIN,
    S3Error, WritePrecondition,
};
use md5::{Digest, Md5};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::rc::Rc;
use std::time::Duration;

/// The name of the user metadata that repeats an object's version.
const VERSION_NAME: &str = "version";
const LARGE_UPLOADS_MAX: u32 = 1;

type Result<T = ()> = std::result::Result<T, S3Error>;

pub(super) struct Caller {
    shared: Rc<Shared>,
    gateways: Vec<Machine>,
}

impl Caller {
    pub(super) fn new(shared: Rc<Shared>, gateways: Vec<Machine>) -> Self {
        Self { shared, gateways }
    }

    async fn connect(&self) -> Bucket {
        connect_to_gateways(&self.shared.cluster, self.gateways.clone()).await
    }

    pub(super) async fn run(self) {
        let (shared, mut bucket) = (&*self.shared, self.connect().await);
        while shared.wait_for_round(CALLER_PAUSE).await {
            let _open = shared.open_calls.begin("a round of S3 requests");
            let (began, folder) = (os::now(), shared.gateways.current_folder());
            let round = Round { shared, bucket: &bucket, folder: &folder };
            let Err(error) = Box::pin(round.run()).await else { continue };
            tracing::info!("{error}");
            os::count("failed operations", 1);
            if !self.is_allowed(&error, began) {
                os::fail(format!("a request to a gateway may not fail with: {error}"));
            }
            // The SDK may have learned the time from a gateway whose clock was wrong.
            bucket = self.connect().await;
        }
    }

    fn is_allowed(&self, error: &S3Error, began: Duration) -> bool {
        use ErrorKind::{Ambiguous, Connect, Integrity, NotFound, Server, Throttled, Timeout};
        let cluster = &self.shared.cluster;
        let may_fail = !self.shared.was_mild_since(began)
            || cluster.may_have_lost_data()
            || cluster.plan().limits.clients_max < 100;
        // `Integrity` is a body that has broken off, and `NotFound` a lost multipart upload.
        may_fail
            && matches!(
                error.kind,
                Ambiguous | Connect | Integrity | NotFound | Server | Throttled | Timeout
            )
    }
}

/// A few requests of one caller, one after the other.
struct Round<'a> {
    shared: &'a Shared,
    bucket: &'a Bucket,
    folder: &'a Folder,
}

impl Round<'_> {
    async fn run(&self) -> Result {
        for _ in 0..rng().random_range(1..=3) {
            let key = self.some_key();
            os::count("operations", 1);
            match rng().random_range(0..20) {
                0..3 => self.put(key).await?,
                3 | 4 => self.race(key).await?,
                5 => self.put_and_hang_up(key).await?,
                6 | 7 => self.upload_in_parts(key).await?,
                8 => self.copy(self.some_key(), key).await?,
                9..12 => self.delete(key).await?,
                12..15 => self.get(key).await?,
                15 | 16 => self.get_range(key).await?,
                17 => self.head(key).await?,
                _ => self.list().await?,
            }
        }
        Ok(())
    }

    fn some_key(&self) -> &Key {
        self.folder.keys.choose(&mut rng()).expect("a key")
    }

    /// Sends a request, and records it in the key's history. `answer` interprets a success.
    /// Returns `None` if the key is missing, or doesn't meet the condition.
    async fn record<T>(
        &self,
        key: &Key,
        request: Request,
        send: impl Future<Output = Result<T>>,
        answer: impl FnOnce(&T) -> Answer,
    ) -> Result<Option<T>> {
        let number = key.history.begin(request);
        let (value, answer) = match send.await {
            Ok(value) => {
                let answer = answer(&value);
                (Some(value), answer)
            }
            Err(error) if is_about_the_key(&error) => match request {
                Request::Read(Condition::None) => (None, Answer::Found(None)),
                _ => (None, Answer::ConditionFailed),
            },
            Err(error) => {
                if !error.is_ambiguous() {
                    key.history.end(number, None);
                }
                tracing::info!("{request:?} on {}: {:?}", key.name, error.kind);
                return Err(error);
            }
        };
        tracing::info!("{request:?} on {}: {answer:?}", key.name);
        key.history.end(number, Some(answer));
        Ok(value)
    }

    /// Returns what was last seen at the key, for a condition on its etag. An evicted file returns
    /// with the bucket's etag, so a run with evictions has no such conditions.
    fn last_seen(&self, key: &Key) -> Option<(Version, Etag)> {
        key.last_seen.borrow().clone().filter(|_| !self.shared.evicts_inodes())
    }

    fn draw_condition(&self, key: &Key) -> (Condition, WritePrecondition) {
        match (rng().random_range(0..4), self.last_seen(key)) {
            (0 | 1, Some((version, etag))) => {
                (Condition::IfMatch(version), WritePrecondition::IfMatch(etag))
            }
            (0 | 2, _) => (Condition::IfAbsent, WritePrecondition::IfAbsent),
            _ => (Condition::None, WritePrecondition::None),
        }
    }

    /// Checks the etag of an object that a reply shows, and remembers the object.
    fn see(&self, key: &Key, size: u64, etag: &Etag) {
        // A file whose data was given up no longer has the upload's bytes, so its etag changes.
        let may_change = self.shared.evicts_inodes() || self.shared.cluster.may_have_lost_data();
        require(self.folder.upload(&key.name, size).and_then(|upload| {
            match upload.etag.as_ref() == Some(etag) || may_change {
                true => Ok(()),
                false => Err(format!("{} has the etag {etag}, not {:?}", key.name, upload.etag)),
            }
        }));
        key.last_seen.replace(Some((size, etag.clone())));
    }

    fn see_with_metadata(&self, key: &Key, info: &ObjectInfo) {
        self.see(key, info.size, &info.etag);
        if info.metadata.get(VERSION_NAME) != Some(&info.size.to_string()) {
            os::fail(format!("{} lacks the metadata of its upload: {info:?}", key.name));
        }
    }

    /// Returns the version, bytes and metadata of a new object with at least `size_min` bytes.
    fn new_object(&self, size_min: u64) -> (Version, Bytes, Metadata) {
        let content = self.shared.ledger.new_content();
        let version = self.folder.add_upload(size_min, content);
        let metadata = Metadata::from([(VERSION_NAME.to_owned(), version.to_string())]);
        (version, content.bytes(0..version).into(), metadata)
    }

    /// Sends a request that stores `version` at the key.
    async fn store(
        &self,
        key: &Key,
        version: Version,
        condition: Condition,
        send: impl Future<Output = Result<Etag>>,
    ) -> Result<bool> {
        let etag =
            self.record(key, Request::Put(version, condition), send, |_| Answer::Done).await?;
        Ok(etag.inspect(|etag| self.see(key, version, etag)).is_some())
    }

    async fn put(&self, key: &Key) -> Result {
        let (version, body, metadata) = self.new_object(pick(&[0, 0, 4_000, 40_000, 300_000]));
        self.folder.set_etag(version, Some(Etag::new(hex::encode(Md5::digest(&body)))));
        let (condition, header) = self.draw_condition(key);
        let send = self.bucket.put(&key.name, body, &metadata, &header);
        self.store(key, version, condition, send).await.map(drop)
    }

    /// Sends several requests at once. Two PUTs with the same condition must not both succeed, and
    /// the DELETE may remove the folder that a PUT needs.
    async fn race(&self, key: &Key) -> Result {
        let (first, second, deleted, read) =
            tokio::join!(self.put(key), self.put(key), self.delete(self.some_key()), self.get(key));
        first.and(second).and(deleted).and(read)
    }

    /// Closes the connection at some point of a PUT. The PUT must take effect whole, or not at all.
    async fn put_and_hang_up(&self, key: &Key) -> Result {
        let time = Duration::from_micros(rng().random_range(0..pick(&[600, 10_000])));
        tokio::select! {
            result = self.put(key) => result,
            () = os::sleep(time) => Ok(()),
        }
    }

    async fn upload_in_parts(&self, key: &Key) -> Result {
        let large_uploads = &self.shared.gateways.large_upload_count;
        let is_large = large_uploads.get() < LARGE_UPLOADS_MAX && rng().random_ratio(1, 8);
        large_uploads.set(large_uploads.get() + u32::from(is_large));
        let (version, body, metadata) =
            self.new_object(if is_large { PART_BYTES_MIN + 1 } else { 9_000 });
        let (bucket, name) = (self.bucket, key.name.as_str());
        let upload = bucket.create_multipart(name, &metadata).await?;
        // A part that is sent again, or before the first, isn't written to its final place (R129).
        if rng().random_ratio(1, 3) {
            bucket.upload_part(name, &upload, pick(&[1, 2]), b"a part that is not used").await?;
        }
        let pieces = (1..).zip(body.chunks(PART_BYTES_MIN as usize)).map(|(number, piece)| {
            bucket.upload_part(name, &upload, number, body.slice_ref(piece))
        });
        let parts = futures::future::try_join_all(pieces).await?;
        self.folder.set_etag(version, Etag::of_parts(&parts));
        let (condition, header) = self.draw_condition(key);
        let send = bucket.complete_multipart(name, &upload, &parts, &header);
        match self.store(key, version, condition, send).await? {
            true => Ok(()),
            false => bucket.abort_multipart(name, &upload).await,
        }
    }

    async fn copy(&self, source: &Key, key: &Key) -> Result {
        // The copy of an object with parts would have the same size, and another etag.
        let seen = self.last_seen(source).filter(|(_, etag)| !etag.is_multipart());
        let Some((version, etag)) = seen.filter(|_| source.name != key.name) else { return Ok(()) };
        let number = key.history.begin(Request::Put(version, Condition::None));
        let send =
            self.bucket.copy(&source.name, Some(&etag), &key.name, None, &WritePrecondition::None);
        let read = Request::Read(Condition::IfMatch(version));
        let result = self.record(source, read, send, |_| Answer::Found(Some(version))).await;
        match &result {
            Ok(Some(_)) => key.history.end(number, Some(Answer::Done)),
            Err(error) if error.is_ambiguous() => {}
            Ok(None) | Err(_) => key.history.end(number, None),
        }
        tracing::info!("that was a copy to {}", key.name);
        result.map(drop)
    }

    async fn delete(&self, key: &Key) -> Result {
        let (version, etag) = self.last_seen(key).filter(|_| rng().random()).unzip();
        let request = Request::Delete(version.map_or(Condition::None, Condition::IfMatch));
        let send = async {
            match &etag {
                Some(etag) if rng().random() => {
                    self.bucket.delete_many(&[(key.name.as_str(), etag.clone())]).await?.remove(0)
                }
                _ => self.bucket.delete(&key.name, etag.as_ref()).await,
            }
        };
        self.record(key, request, send, |()| Answer::Done).await.map(drop)
    }

    async fn head(&self, key: &Key) -> Result {
        let (request, send) = (Request::Read(Condition::None), self.bucket.head(&key.name));
        let info = self.record(key, request, send, |info| Answer::Found(Some(info.size))).await?;
        info.iter().for_each(|info| self.see_with_metadata(key, info));
        Ok(())
    }

    async fn get(&self, key: &Key) -> Result {
        self.read(key, Condition::None, None, None).await
    }

    /// Reads a range of the version that was seen last.
    async fn get_range(&self, key: &Key) -> Result {
        let Some((size @ 1.., etag)) = self.last_seen(key) else { return Ok(()) };
        let start = rng().random_range(0..size);
        let range = start..start + pick(&[1, 5_000, 2 << 20]);
        self.read(key, Condition::IfMatch(size), Some(&etag), Some(range)).await
    }

    async fn read(
        &self,
        key: &Key,
        condition: Condition,
        etag: Option<&Etag>,
        range: Option<std::ops::Range<u64>>,
    ) -> Result {
        let (request, send) = (Request::Read(condition), self.bucket.get(&key.name, etag, range));
        let body = self.record(key, request, send, |body| Answer::Found(Some(body.info().size)));
        let Some(body) = body.await? else { return Ok(()) };
        self.see_with_metadata(key, body.info());
        let (size, offset) = (body.info().size, body.range().start);
        require(self.folder.check_bytes(&key.name, size, offset, &body.collect().await?));
        Ok(())
    }

    /// Lists the folder. That is a read of each key, at some moment of the listing.
    async fn list(&self) -> Result {
        let Folder { prefix, keys, .. } = self.folder;
        let numbers = keys.each_ref().map(|key| key.history.begin(Request::Read(Condition::None)));
        let max_keys = pick(&[None, Some(1), Some(2)]);
        let mut request = ListRequest { prefix: prefix.clone(), max_keys, ..Default::default() };
        let mut objects = Vec::<ListedObject>::new();
        loop {
            let page = self.bucket.list(&request).await?;
            objects.extend(page.objects);
            request.continuation_token = page.next_continuation_token;
            if request.continuation_token.is_none() {
                break;
            }
        }
        let listed = Vec::from_iter(objects.iter().map(|object| (&object.key, object.size)));
        tracing::info!("a listing has {listed:?}");
        let is_known = |name: &String| keys.iter().any(|key| key.name == *name);
        if !listed.is_sorted_by(|a, b| a.0 < b.0) || !listed.iter().all(|(name, _)| is_known(name))
        {
            os::fail(format!(
                "a listing is out of order, or has a key that was never put: {listed:?}"
            ));
        }
        for (key, number) in keys.iter().zip(numbers) {
            let found = objects.iter().find(|object| object.key == key.name);
            found.into_iter().for_each(|object| self.see(key, object.size, &object.etag));
            key.history.end(number, Some(Answer::Found(found.map(|object| object.size))));
        }
        Ok(())
    }
}

/// Whether an error says that the key is missing, or has another object than the request demands.
fn is_about_the_key(error: &S3Error) -> bool {
    error.kind == ErrorKind::PreconditionFailed
        || error.is_not_found() && !error.message.contains("NoSuchUpload")
}
