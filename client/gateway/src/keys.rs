//! Maps buckets and keys to paths (R127). No I/O.
//!
//! A key that is not a valid path is refused. It is never normalised, because then `a/../b` would
//! name the object `b`.

use ebb_dataplane_protocol::NAME_BYTES_MAX;
use ebb_metaplane_protocol::job::RESERVED_DIR_NAME;
use s3s::{S3Result, s3_error};

/// The buckets that the gateway shows. The cluster's own bucket (`backing_bucket_name`) is the
/// whole tree. Any other bucket name means the top-level folder of that name.
pub(crate) struct BucketPathMapper {
    pub(crate) backing_bucket_name: String,
    /// The key prefix under which the cluster stores its files in its S3 bucket: empty, or ending
    /// in `/`.
    backing_key_prefix: String,
}

/// The path in the file system that an object's bucket and key map to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectPath {
    /// The path's components, starting below the root directory. There is at least one component.
    pub(crate) components: Vec<String>,
    /// The number of leading elements of `components` that stand for the request's bucket. It is 1
    /// for a bucket that maps to a top-level folder. It is 0 for the cluster's own bucket, which
    /// maps to the root directory.
    pub(crate) bucket_component_count: usize,
    /// The key ends in `/`, so it names a folder's *marker*: the empty object that S3 tools use for
    /// a directory.
    pub(crate) is_dir_marker: bool,
}

impl ObjectPath {
    /// Splits the path into its parent folders and its last name.
    pub(crate) fn parents_and_name(&self) -> (&[String], &[u8]) {
        self.components.split_last().map_or((&[], b""), |(name, dirs)| (dirs, name.as_bytes()))
    }
}

pub(crate) fn is_valid_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.len() <= NAME_BYTES_MAX && !name.contains('\0')
}

impl BucketPathMapper {
    pub(crate) fn from_backing_bucket_url(url: &str) -> Option<Self> {
        let config = ebb_bucket::BucketConfig::from_url(url)?;
        let prefix = config.prefix.trim_matches('/');
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        // An access point has the last part of its ARN as its name.
        let name = config.bucket.rsplit(['/', ':']).next()?.to_owned();
        Some(Self { backing_bucket_name: name, backing_key_prefix: prefix })
    }

    /// Returns the path components of the folder that `bucket` maps to, and the prefix that all
    /// keys in `bucket` must have.
    pub(crate) fn root_folder_and_key_prefix(&self, bucket: &str) -> (Vec<String>, &str) {
        if bucket == self.backing_bucket_name {
            (Vec::new(), &self.backing_key_prefix)
        } else {
            (vec![bucket.into()], "")
        }
    }

    pub(crate) fn key_to_path(&self, bucket: &str, key: &str) -> S3Result<ObjectPath> {
        let (mut names, prefix) = self.root_folder_and_key_prefix(bucket);
        let Some(below) = key.strip_prefix(prefix) else {
            return Err(s3_error!(AccessDenied, "the cluster has only the keys below {prefix}"));
        };
        let bucket_depth = names.len();
        names.extend(below.strip_suffix('/').unwrap_or(below).split('/').map(str::to_owned));
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(s3_error!(KeyTooLongError, "a key may have 255 bytes between two slashes"));
        }
        if !names.iter().all(|name| is_valid_file_name(name) && !name.contains('/')) {
            return Err(s3_error!(
                InvalidArgument,
                "a key must be a path: without NUL, and no part of it empty, '.' or '..'"
            ));
        }
        if names[0].as_bytes() == RESERVED_DIR_NAME {
            return Err(s3_error!(AccessDenied, "the keys below .ebb/ are the cluster's own"));
        }
        Ok(ObjectPath {
            components: names,
            bucket_component_count: bucket_depth,
            is_dir_marker: below.ends_with('/'),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_exactly_one_path_or_is_refused() {
        let buckets = BucketPathMapper::from_backing_bucket_url("s3://own/pre").expect("a URL");
        let names =
            |bucket, key: &str| buckets.key_to_path(bucket, key).ok().map(|path| path.components);
        assert_eq!(names("own", "pre/a/b").expect("a path"), ["a", "b"]);
        assert_eq!(names("top", ".ebb/ ../").expect("a path"), ["top", ".ebb", " .."]);
        for bad in ["a/../b", "..", "./a", "/a", "a//b", "a//", "/", "", "a\0", &"x".repeat(256)] {
            assert_eq!(names("top", bad), None, "{bad}");
        }
        for bad in ["a", "prefix/a", "pre/", "pre/.ebb/owner", "pre/../a"] {
            assert_eq!(names("own", bad), None, "{bad}");
        }
        assert_eq!([names("..", "a"), names("a/b", "c"), names(".ebb", "c")], [None, None, None]);
    }
}
