//! The objects of all buckets of a cluster, by the paths that they have in its tree (R238).

use super::{SecondBucket, SimCluster};
use crate::s3::{Change, Object, S3Server};
use bytes::Bytes;

/// A cluster's stores. A path has no first slash, so in the first bucket it is the object's key.
#[derive(Clone, Copy)]
pub struct Buckets<'a> {
    pub first: &'a S3Server,
    pub second: Option<&'a SecondBucket>,
}

impl SimCluster {
    pub fn buckets(&self) -> Buckets<'_> {
        Buckets { first: self.s3(), second: self.second_bucket() }
    }
}

impl<'a> Buckets<'a> {
    pub fn stores(self) -> Vec<&'a S3Server> {
        [self.first].into_iter().chain(self.second.map(|second| &second.store)).collect()
    }

    /// Returns the store that should have a path's object, and the object's key there. The marker
    /// of the second bucket's directory is in the first bucket.
    pub fn locate(self, path: &str) -> (&'a S3Server, &str) {
        match (self.second, path.split_once('/')) {
            (Some(second), Some((top, key))) if top == second.directory && !key.is_empty() => {
                (&second.store, key)
            }
            _ => (self.first, path),
        }
    }

    pub fn is_in_second(self, path: &str) -> bool {
        self.locate(path).1.len() < path.len()
    }

    pub fn get(self, path: &str) -> Option<Object> {
        let (store, key) = self.locate(path);
        store.get(key)
    }

    /// Stores an object at once, as another writer.
    pub fn put(self, path: &str, body: Bytes) {
        let (store, key) = self.locate(path);
        store.put(key, body);
    }

    /// Deletes an object at once, as another writer.
    pub fn delete(self, path: &str) {
        let (store, key) = self.locate(path);
        store.delete(key);
    }

    /// Returns the paths of all objects, also of Ebbtide's own below each bucket's `.ebb/`.
    pub fn paths(self) -> Vec<String> {
        let mut paths = self.first.keys();
        if let Some(SecondBucket { store, directory, .. }) = self.second {
            paths.extend(store.keys().iter().map(|key| format!("{directory}/{key}")));
        }
        paths
    }

    /// Returns all changes of objects so far, in order, with paths for keys.
    pub fn changes(self) -> Vec<Change> {
        let mut changes = self.first.changes();
        if let Some(SecondBucket { store, directory, .. }) = self.second {
            for change in store.changes() {
                changes.push(Change { key: format!("{directory}/{}", change.key), ..change });
            }
            changes.sort_by_key(|change| change.time);
        }
        changes
    }
}
