//! The bounds on each size, count and length in a store's replies (R259). The server of an added
//! bucket may be a user's own.
//!
//! These checks are above the drivers, which only bound the bytes of one reply. The bounds are
//! beyond what S3, Google and Azure allow, so only a faulty or hostile server exceeds one.

use crate::{
    error::{ErrorKind, S3Error},
    operation::Operation,
    transport::classify::kind_for_unknown_outcome,
    types::{Etag, ListPage, Metadata, ObjectInfo, UploadId},
};

/// No store has a larger object: Azure's largest blob has 191 TiB.
const OBJECT_BYTES_MAX: u64 = 256 << 40;
/// Also covers the version id in the etag of a view.
const ETAG_BYTES_MAX: usize = 512;
const UPLOAD_ID_BYTES_MAX: usize = 2 << 10;
/// For the names and values of one object's metadata and headers, or of its tags and ACL.
const RECEIVED_METADATA_BYTES_MAX: usize = 32 << 10;
/// Azure allows 1,024 characters, not bytes.
const LISTED_KEY_BYTES_MAX: usize = 4 << 10;
const CONTINUATION_TOKEN_BYTES_MAX: usize = 16 << 10;
/// Twice what a LIST asks for, because a server may count objects and prefixes separately.
pub(super) const PAGE_ENTRIES_MAX: usize = 2_000;
/// For all keys and etags of a page, which becomes one entry of the Raft log.
const PAGE_BYTES_MAX: usize = 1_536 << 10;
/// A page of this many entries is within [`PAGE_BYTES_MAX`], whatever their keys and etags.
pub(super) const SHORT_PAGE_ENTRIES: u32 = 250;
/// For all pages of a listing of parts, or of unfinished uploads.
const LISTED_PARTS_OR_UPLOADS_MAX: usize = 10_000;

/// A value in a reply that is above its bound.
#[derive(Debug)]
pub(crate) struct Excess {
    what: &'static str,
    found: u64,
    max: u64,
}

impl Excess {
    /// The store may have carried out a mutation, whatever its reply has.
    fn into_error(self, op: Operation, key: &str) -> S3Error {
        let Self { what, found, max } = self;
        let text =
            format!("the reply has {found} {what}, and the limit is {max}: check the server");
        S3Error::new(kind_for_unknown_outcome(op, ErrorKind::Integrity), op, key, text)
    }
}

fn at_most(what: &'static str, found: u64, max: u64) -> Result<(), Excess> {
    if found <= max { Ok(()) } else { Err(Excess { what, found, max }) }
}

fn length_at_most(what: &'static str, found: usize, max: usize) -> Result<(), Excess> {
    at_most(what, found as u64, max as u64)
}

/// A reply, or a part of one, that a driver returns.
pub(crate) trait Bounded {
    fn check_bounds(&self) -> Result<(), Excess>;
}

/// Turns a reply that exceeds a bound into an error.
pub(crate) fn within_bounds<T: Bounded>(
    op: Operation,
    key: &str,
    reply: Result<T, S3Error>,
) -> Result<T, S3Error> {
    let reply = reply?;
    reply.check_bounds().map_err(|excess| excess.into_error(op, key))?;
    Ok(reply)
}

/// For a driver that joins the pages of a listing of parts or uploads. `count` is the number of
/// entries so far, and `entry_bytes` the length of the texts of the next one.
pub(super) fn check_room_in_listing(
    op: Operation,
    key: &str,
    count: usize,
    entry_bytes: usize,
) -> Result<(), S3Error> {
    length_at_most("entries", count + 1, LISTED_PARTS_OR_UPLOADS_MAX)
        .and(length_at_most("bytes in an entry", entry_bytes, LISTED_KEY_BYTES_MAX))
        .map_err(|excess| excess.into_error(op, key))
}

impl Bounded for Etag {
    fn check_bounds(&self) -> Result<(), Excess> {
        length_at_most("bytes in an etag", self.as_str().len(), ETAG_BYTES_MAX)
    }
}

impl Bounded for UploadId {
    fn check_bounds(&self) -> Result<(), Excess> {
        length_at_most("bytes in an upload id", self.as_str().len(), UPLOAD_ID_BYTES_MAX)
    }
}

impl Bounded for Metadata {
    fn check_bounds(&self) -> Result<(), Excess> {
        let bytes = self.iter().map(|(name, value)| name.len() + value.len()).sum();
        length_at_most("bytes of metadata", bytes, RECEIVED_METADATA_BYTES_MAX)
    }
}

impl Bounded for ObjectInfo {
    fn check_bounds(&self) -> Result<(), Excess> {
        at_most("bytes in an object", self.size, OBJECT_BYTES_MAX)?;
        self.etag.check_bounds()?;
        self.metadata.check_bounds()
    }
}

impl Bounded for super::GetReply {
    fn check_bounds(&self) -> Result<(), Excess> {
        self.info.check_bounds()
    }
}

impl Bounded for ListPage {
    fn check_bounds(&self) -> Result<(), Excess> {
        length_at_most("entries", self.objects.len() + self.prefixes.len(), PAGE_ENTRIES_MAX)?;
        let token_bytes = self.next_continuation_token.as_ref().map_or(0, String::len);
        length_at_most("bytes in a token", token_bytes, CONTINUATION_TOKEN_BYTES_MAX)?;
        for object in &self.objects {
            at_most("bytes in an object", object.size, OBJECT_BYTES_MAX)?;
            object.etag.check_bounds()?;
        }
        for key in self.objects.iter().map(|object| &object.key).chain(&self.prefixes) {
            length_at_most("bytes in a key", key.len(), LISTED_KEY_BYTES_MAX)?;
        }
        length_at_most("bytes of keys and etags", page_bytes(self), PAGE_BYTES_MAX)
    }
}

fn page_bytes(page: &ListPage) -> usize {
    let objects = page.objects.iter().map(|object| object.key.len() + object.etag.as_str().len());
    objects.chain(page.prefixes.iter().map(String::len)).sum()
}

/// Whether a page has too many bytes. An honest page of Azure may, if its keys aren't ASCII.
pub(super) fn is_page_too_long(page: &ListPage) -> bool {
    page_bytes(page) > PAGE_BYTES_MAX
}
