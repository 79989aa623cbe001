//! A new cluster over an existing bucket.

use super::*;
use ebb_metaplane_protocol::command::S3ListingPageRange;
use std::collections::BTreeSet;

impl World {
    /// Lists every name of the bucket, and reads the attributes of every object, in an order that
    /// depends on `turn`.
    pub fn from_bucket(bucket: &Bucket, turn: usize) -> Self {
        Self::format(true).with_bucket(bucket, turn)
    }

    /// The same for a world that is formatted already.
    pub fn with_bucket(self, bucket: &Bucket, turn: usize) -> Self {
        let mut w = self;
        w.bucket = bucket.clone();
        // The link tag of an object that was copied to another key is invalid.
        for (key, o) in &mut w.bucket.objects {
            o.link = o.link.take().filter(|(_, at)| at == key);
        }
        w.list(InodeId::ROOT, "");
        let mut found = w.tree();
        found.reverse();
        let half = found.len() / 2;
        found.rotate_left(turn % (half + 1));
        for (_, key) in found {
            let Some((id, etag)) = w.unseen(&key) else { continue };
            let attrs = attrs_of(&w.bucket.objects[&key]);
            w.done(Command::SetIngestAttrs(vec![(id, etag, attrs)]));
        }
        for (id, key) in w.tree() {
            if !key.ends_with('/') {
                w.expected.insert(id, w.bucket.objects[&key].body.clone());
            }
        }
        w
    }

    /// The inode at a key whose attributes are still unknown, with its object's etag.
    fn unseen(&self, key: &str) -> Option<(InodeId, String)> {
        let id = self.tree().into_iter().find(|(_, k)| k == key)?.0;
        let (at, etag) = self.read().key_and_etag_for_s3_head_request(id).expect("readable")?;
        // It isn't known yet whether a directory has a marker.
        let etag = if etag.is_empty() { self.bucket.objects[key].etag.clone() } else { etag };
        (at == key).then_some((id, etag))
    }

    fn list(&mut self, dir: InodeId, prefix: &str) {
        let below = self.bucket.objects.iter().filter(|(k, _)| k.starts_with(prefix));
        let (mut names, mut entries) = (BTreeSet::new(), Vec::new());
        for (key, o) in below {
            let rest = &key[prefix.len()..];
            let Some(name) = rest.split('/').next().filter(|n| !n.is_empty()) else { continue };
            if !names.insert(name.to_owned()) {
                continue;
            }
            let is_dir = rest.contains('/');
            let (etag, size) = (o.etag.clone(), o.body.len() as u64);
            entries.push(DirEntryFromS3 {
                name: name.into(),
                s3_object: (!is_dir).then(|| ListedS3Object { key: key.clone(), etag, size }),
                attrs: AttrsFromS3Object {
                    kind: if is_dir { FileKind::Directory } else { FileKind::File },
                    mode: 0o644,
                    uid: 0,
                    gid: 0,
                    mtime: o.mtime,
                    optional_attrs: OptionalObjectAttrs::None,
                    is_from_head_request: false,
                    has_foreign_metadata: false,
                },
            });
        }
        let listed_at = self.read().last_applied_command_sequence().expect("readable");
        let page = Some(S3ListingPageRange { start_cursor: String::new(), next_cursor: None });
        self.done(Command::Ingest { dir, command_sequence_at_listing: listed_at, entries, page });
        for name in names {
            let found = self.lookup(dir, &name).expect("there");
            if found.kind == FileKind::Directory {
                self.list(found.inode, &format!("{prefix}{name}/"));
            }
        }
    }

    /// The names of regular files, grouped by file.
    pub fn names_by_file(&self) -> BTreeSet<Vec<String>> {
        let mut by_file: BTreeMap<InodeId, Vec<String>> = BTreeMap::new();
        for (id, key) in self.tree() {
            if self.attr(id).kind == FileKind::File {
                by_file.entry(id).or_default().push(key);
            }
        }
        by_file.into_values().collect()
    }
}
