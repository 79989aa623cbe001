//! Reads the former attributes of a file or directory, and sets them.
//!
//! A user may have written the objects with her own S3 key. So they pass the same checks as in a
//! mount (R261), and an attribute that the cluster refuses is only left out.

use super::files::Restorer;
use ebb_bucket::Metadata;
use ebb_cli::exit::CliError;
use ebb_client::{
    Attr, ClientError, FileKind, HEADERS_XATTR, InodeId, SetAttr, SetXattrCondition, TimeChange,
    UnixNanos,
};
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::flush::AttrsFromS3Object;
use ebb_metaplane_protocol::object::{OBJECT_SETTINGS_XATTR, is_object_setting};
use ebb_metaplane_protocol::xattr::{DURABILITY_XATTR, REPLICAS_XATTR, set_or_remove_xattr};

/// What the view has for a key.
pub(super) struct FormerObject {
    /// The attributes that a mount of the view would show.
    pub attrs: AttrsFromS3Object,
    headers: Metadata,
    /// Whether `attrs` lacks policies of operators that the object has (R246).
    has_unsigned_policies: bool,
}

/// Whether an inode of this kind can have the extended attribute.
fn is_valid_xattr(kind: FileKind, name: &[u8], value: &[u8]) -> bool {
    let is_for_directories = [REPLICAS_XATTR, DURABILITY_XATTR].contains(&name);
    (kind == FileKind::Directory || !is_for_directories)
        && set_or_remove_xattr(&mut Vec::new(), name, Some(value), SetXattrCondition::Any).is_ok()
}

/// Whether the cluster has refused an extended attribute, and may well take the next one.
fn is_refusal(error: &FsError) -> bool {
    matches!(
        error,
        FsError::Invalid(_)
            | FsError::Denied(_)
            | FsError::NotPermitted(_)
            | FsError::NotSupported(_)
            | FsError::NoSpace
    )
}

/// Returns the value of [`OBJECT_SETTINGS_XATTR`].
fn format_settings(settings: &Metadata) -> String {
    settings.iter().map(|(name, value)| format!("{name} {value}\n")).collect()
}

impl Restorer {
    pub(super) async fn read_former(&self, key: &str) -> Result<FormerObject, CliError> {
        let mut info = self.view.head(key).await.map_err(CliError::s3)?;
        let has_unsigned_policies = ebb_metaplane::drop_unsigned_policies(
            self.cluster_key.as_ref(),
            &self.source_bucket.qualify_key(key),
            &mut info.metadata,
        );
        let attrs = Box::pin(ebb_metaplane::attrs_from_head_reply(&self.view, key, &info)).await?;
        Ok(FormerObject { attrs, headers: info.metadata, has_unsigned_policies })
    }

    /// Like [`Self::read_former`], for a key that the view may lack.
    pub(super) async fn find_former(&self, key: &str) -> Result<Option<FormerObject>, CliError> {
        match self.view.head(key).await {
            Err(e) if e.is_not_found() => Ok(None),
            _ => self.read_former(key).await.map(Some),
        }
    }

    /// Returns the value of [`OBJECT_SETTINGS_XATTR`] for the old version `key`. It is empty if the
    /// defaults will do. As in a flush, only other tools' objects have tags (R76).
    pub(super) async fn read_object_settings(
        &self,
        path: &str,
        key: &str,
        former: &FormerObject,
    ) -> Result<String, CliError> {
        let Some(defaults) = &self.default_headers else { return Ok(String::new()) };
        let mut settings = former.headers.clone();
        if former.attrs.has_foreign_metadata {
            settings.extend(self.view.tags_and_acl_as_headers(key).await.map_err(CliError::s3)?);
        }
        settings.retain(|name, _| is_object_setting(name));
        if settings.iter().all(|(name, value)| defaults.get(name) == Some(value)) {
            return Ok(String::new());
        }
        let (text, how) = (format_settings(&settings), SetXattrCondition::Any);
        let mut xattrs = former.attrs.optional_attrs.xattrs().to_vec();
        if set_or_remove_xattr(&mut xattrs, OBJECT_SETTINGS_XATTR, Some(text.as_bytes()), how)
            .is_ok()
        {
            return Ok(text);
        }
        // The encryption and the storage class come first, then the extended attributes.
        let count = settings.len();
        settings.retain(|name, _| name != ":x-amz-tagging" && !name.starts_with(":x-amz-grant-"));
        if settings.len() < count {
            self.note_skipped_attribute(path, "its tags and its access list are too long");
        }
        Ok(format_settings(&settings))
    }

    /// Whether `old` has the mode, the owner and each valid extended attribute of `attrs`.
    pub(super) async fn has_attrs(
        &self,
        old: &Attr,
        attrs: &AttrsFromS3Object,
    ) -> Result<bool, CliError> {
        if (old.kind, old.mode, old.uid, old.gid) != (attrs.kind, attrs.mode, attrs.uid, attrs.gid)
        {
            return Ok(false);
        }
        let mut wanted = attrs.optional_attrs.xattrs().to_vec();
        // The stored headers may name an etag, which is another one in a view.
        wanted
            .retain(|(name, value)| name != HEADERS_XATTR && is_valid_xattr(old.kind, name, value));
        if wanted.is_empty() {
            return Ok(true);
        }
        let found = Box::pin(self.fs.xattrs(old.inode)).await?;
        Ok(wanted.iter().all(|xattr| found.contains(xattr)))
    }

    /// Sets the mode, the owner and the extended attributes, and both times to `time`.
    pub(super) async fn set_attrs(
        &self,
        path: &str,
        inode: InodeId,
        attrs: &AttrsFromS3Object,
        time: Option<UnixNanos>,
    ) -> Result<(), CliError> {
        for (name, value) in attrs.optional_attrs.xattrs() {
            self.set_or_skip_xattr(path, inode, name, value).await?;
        }
        let set = SetAttr {
            mode: (attrs.kind != FileKind::Symlink).then_some(attrs.mode),
            uid: Some(attrs.uid),
            gid: Some(attrs.gid),
            size: None,
            atime: time.map(TimeChange::At),
            mtime: time.map(TimeChange::At),
        };
        Box::pin(self.fs.setattr(inode, set)).await?;
        Ok(())
    }

    pub(super) async fn set_or_skip_xattr(
        &self,
        path: &str,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
    ) -> Result<(), CliError> {
        match Box::pin(self.fs.set_xattr(inode, name, value, SetXattrCondition::Any)).await {
            Ok(_) => {}
            Err(ClientError::Fs(e)) if is_refusal(&e) => {
                self.note_skipped_attribute(path, &format!("{}: {e}", name.escape_ascii()));
            }
            Err(e) => return Err(e.into()),
        }
        Ok(())
    }

    pub(super) fn note_unsigned_policies(&self, path: &str, former: &FormerObject) {
        if former.has_unsigned_policies {
            let why = match self.cluster_key {
                Some(_) => "its policies lack this cluster's signature",
                None => "its policies can be checked only with the cluster's key, not with a token",
            };
            self.note_skipped_attribute(path, why);
        }
    }

    fn note_skipped_attribute(&self, path: &str, why: &str) {
        self.skipped_attributes.borrow_mut().add(path, why);
    }
}
