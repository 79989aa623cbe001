//! The simulated S3 server: GETs in pieces, PUTs, and uploads in parts of one stripe.

use super::*;

pub struct Object {
    pub etag: String,
    pub content: Content,
    pub length: u64,
}

#[derive(Default)]
pub struct S3 {
    objects: BTreeMap<String, Object>,
    /// By etag. A part's bytes are at their offsets in the object.
    parts: BTreeMap<String, Content>,
    etag_count: u64,
    /// Whether each GET gives bytes that fail their checksum.
    pub are_objects_damaged: bool,
}

/// A GET that has further bytes.
struct OpenGet {
    key: String,
    etag: String,
    rest: Range<u64>,
    _leak_check: Slot,
}

/// Returns the content of an upload's body that begins at `at`, and the offset of its end.
fn content_of(body: &[PayloadSegment<Slot>], mut at: u64) -> (Content, u64) {
    let mut content = Content::default();
    for segment in body {
        content.write(at, memory::bytes_of(segment).unwrap_or_default());
        at += segment.len() as u64;
    }
    (content, at)
}

impl S3 {
    fn next_etag(&mut self) -> String {
        self.etag_count += 1;
        format!("e{}", self.etag_count)
    }

    pub fn get(&self, key: &str, etag: &str) -> Option<&Object> {
        self.objects.get(key).filter(|object| object.etag == etag)
    }

    /// Stores an object, and returns its etag.
    pub fn put(&mut self, key: &str, content: Content, length: u64) -> String {
        let etag = self.next_etag();
        self.objects.insert(key.to_owned(), Object { etag: etag.clone(), content, length });
        etag
    }

    /// Makes an object of the parts with these etags, and returns its etag.
    pub fn complete_upload(&mut self, key: &str, parts: &[String], length: u64) -> String {
        let mut content = Content::default();
        parts.iter().for_each(|etag| content.extend(&self.parts[etag]));
        self.put(key, content, length)
    }

    fn fetch(&self, key: &str, etag: &str, at: u64, out: &mut [u8]) -> Result<(), S3FetchError> {
        let object = self.get(key, etag).ok_or(S3FetchError::Changed)?;
        assert!(at + out.len() as u64 <= object.length, "a GET beyond the end of {key}");
        if self.are_objects_damaged {
            return Err(S3FetchError::Damaged);
        }
        object.content.read_into(at, out);
        Ok(())
    }
}

impl World {
    /// Carries out a request of node `n`.
    pub fn s3_call(&mut self, n: u32, request: S3Request<Slot>) -> S3Completion<Slot> {
        let token = request.completion_token;
        let stored = |etag| {
            let outcome = S3UploadOutcome::Stored { etag, crcs: Vec::new() };
            S3Completion::Stored { token, outcome }
        };
        match request.operation {
            S3Operation::Fetch { key, etag, range, mut buf, get_end, open_get, .. } => {
                assert!(range.end <= get_end && get_end - range.start <= 8 << 20, "{range:?}");
                if let Some(get) = open_get {
                    let get = get.0.downcast::<OpenGet>().expect("made below");
                    assert_eq!((&get.key, &get.etag), (&key, &etag));
                    assert_eq!(get.rest, range.start..get_end, "the pieces of a GET have a gap");
                    self.tally.continued_gets += 1;
                }
                let out = &mut buf.bytes_mut()[..(range.end - range.start) as usize];
                let result = self.s3.fetch(&key, &etag, range.start, out);
                let has_rest = result.is_ok() && range.end < get_end;
                // Some GETs break off.
                let stays_open = has_rest && self.setup.has_open_gets && self.rng.random_bool(0.8);
                let open_get = stays_open.then(|| {
                    let _leak_check = self.nodes[&n].memory.leak_check();
                    let rest = range.end..get_end;
                    OpenGetHandle(Box::new(OpenGet { key, etag, rest, _leak_check }))
                });
                S3Completion::Fetched { token, buf, result, open_get, headers: None }
            }
            S3Operation::Put { key, body, .. } => {
                let (content, length) = content_of(&body, 0);
                stored(self.s3.put(&key, content, length))
            }
            S3Operation::UploadPart { part_number, body, .. } => {
                let (content, _) = content_of(&body, u64::from(part_number - 1) * STRIPE_BYTES);
                let etag = self.s3.next_etag();
                self.s3.parts.insert(etag.clone(), content);
                stored(etag)
            }
        }
    }
}
