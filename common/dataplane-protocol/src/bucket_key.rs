//! Keys that say in which of the cluster's buckets their object is (R238).
//!
//! A key of the first bucket is the object's own key. A key of an added bucket has a *key root*
//! before that: a NUL, the bucket's id in 16 hexadecimal digits, and a `/`. No path has a NUL, and
//! an id is used once. So each grant, upload and record names its bucket, and no process needs a
//! current table to tell which.

use crate::BucketId;

const KEY_ROOT_BYTES: usize = 18;

impl BucketId {
    /// The bucket on which the cluster was started.
    pub const FIRST: Self = Self(0);

    /// Returns the beginning of all keys of this bucket. It is empty for the first bucket.
    pub fn key_root(self) -> String {
        self.qualify_key("")
    }

    /// Returns a text that sorts before all files' keys of this bucket, and after those of each
    /// bucket that sorts earlier. The first bucket sorts last.
    pub fn before_all_keys(self) -> String {
        if self == Self::FIRST { "\0~".into() } else { self.key_root() }
    }

    /// Returns the cluster's key for the object that has the key `object_key` in this bucket.
    pub fn qualify_key(self, object_key: &str) -> String {
        match self {
            Self::FIRST => object_key.to_owned(),
            Self(id) => format!("\0{id:016x}/{object_key}"),
        }
    }

    /// Returns the bucket of a key or a key prefix.
    pub fn of_key(key: &str) -> Self {
        split_key(key).0
    }
}

/// The reverse of [`BucketId::qualify_key`].
pub fn split_key(key: &str) -> (BucketId, &str) {
    let added = || {
        let (root, object_key) = key.split_at_checked(KEY_ROOT_BYTES)?;
        let digits = root.strip_prefix('\0')?.strip_suffix('/')?;
        let is_canonical = digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        let id = u64::from_str_radix(digits, 16).ok().filter(|id| is_canonical && *id != 0)?;
        Some((BucketId(id), object_key))
    };
    added().unwrap_or((BucketId::FIRST, key))
}

/// Returns the key that the object has in its bucket.
pub fn object_key(key: &str) -> &str {
    split_key(key).1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_one_bucket_and_one_object() {
        for bucket in [0, 1, u64::MAX].map(BucketId) {
            for key in ["", "a/b", "/", "ééééééééééé", "\0x", "\0+000000000000001/a"] {
                assert_eq!(split_key(&bucket.qualify_key(key)), (bucket, key));
            }
        }
    }
}
