//! Bodies: the first content of small files, which the state has until S3 does (PROTOCOL R142).
//!
//! A body is its file's base, as an object is. It never changes, and later writes go to the nodes
//! on top of it. A cut shortens it. It ends with its inode, or with the commit of a flush. Bodies
//! are limited in all (I9).

use crate::Reader;
use crate::counters::Counter;
use crate::dirtiness::Phase;
use crate::inode::{Inode, Loaded};
use crate::tables::*;
use ebb_dataplane_protocol::{Body, ContentId, FileView, InodeId, Lineage};
use ebb_metaplane_protocol::{FsError, FsResult};

/// Limit of all bodies of a metadata shard. Those of jobs may have half of it.
const BODIES_BYTES_MAX: u64 = 256 << 20;
/// So many bytes of each body don't count: the other records of its file are no smaller.
const FREE_BYTES: u64 = 2 << 10;

/// What the table and the counters have of an inode's body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Kept {
    bytes: u32,
    in_job: bool,
}

/// What a body adds to the limit.
pub(crate) fn weight_of(bytes: usize) -> u64 {
    (bytes as u64).saturating_sub(FREE_BYTES)
}

impl Kept {
    /// What it adds to each counter.
    pub(crate) fn counts(self) -> [(Counter, i64); 2] {
        let weight = weight_of(self.bytes as usize) as i64;
        [(Counter::BodyBytes, weight), (Counter::JobBodyBytes, weight * i64::from(self.in_job))]
    }
}

impl Inode {
    pub(crate) fn kept_body(&self) -> Kept {
        Kept { bytes: self.view.body_bytes, in_job: self.has_body() && self.is_in_job() }
    }

    pub(crate) fn has_body(&self) -> bool {
        self.view.body_bytes > 0
    }
}

impl Reader<'_> {
    /// Puts an inode's body into one of its views. The view stays without it if the body has
    /// changed since. Then there is a newer view.
    pub fn fill_view(&self, inode: InodeId, view: &mut FileView) {
        if view.body_bytes > 0 {
            let body = self.0.get(&key(BODY, &[&be(inode.0)]));
            view.body =
                Body(body.filter(|b| b.len() == view.body_bytes as usize).unwrap_or_default());
        }
    }

    /// The view of an inode, with its body.
    pub(crate) fn view_of(&self, n: &Inode) -> FsResult<FileView> {
        let mut view = n.view.clone();
        self.fill_view(n.id, &mut view);
        if view.lacks_body() { Err(corrupt("body")) } else { Ok(view) }
    }

    /// Refuses more bodies than the limit has room for. Their files can still go to the nodes.
    pub(crate) fn check_room_for_bodies(&self, weight: u64, in_job: bool) -> FsResult<()> {
        let fits = |counter, most| Ok::<_, FsError>(self.counter(counter)? + weight <= most);
        let has_room = weight == 0
            || fits(Counter::BodyBytes, BODIES_BYTES_MAX)?
                && (!in_job || fits(Counter::JobBodyBytes, BODIES_BYTES_MAX / 2)?);
        if has_room { Ok(()) } else { Err(FsError::TooLarge) }
    }
}

impl Ctx<'_> {
    /// Gives a new inode its content. The caller saves the inode.
    pub(crate) fn give_body(&mut self, n: &mut Inode, body: &Body) {
        (n.size, n.view.content) = (body.0.len() as u64, ContentId(1));
        n.view.body_bytes = body.0.len() as u32;
        self.put_body(n.id, body);
    }

    pub(crate) fn put_body(&mut self, inode: InodeId, body: &Body) {
        if !body.0.is_empty() {
            self.kv.put_new(&key(BODY, &[&be(inode.0)]), &body.0);
        }
    }

    /// Marks a file whose body is damaged as *lost*. Its handles become stale.
    pub(crate) fn miss_body(&mut self, mut n: Loaded) -> FsResult<()> {
        if n.may_hold_dirty_data() || matches!(n.phase, Phase::Sealing(_) | Phase::Flushing(_)) {
            return self.give_up_inode(n.id);
        }
        (n.view.body_bytes, n.view.lineage) = (0, Lineage(n.view.lineage.0 + 1));
        (n.lost, n.phase) = (true, Phase::Clean);
        self.save(n)
    }

    /// Updates the table and the counters for an inode that is saved or erased.
    pub(crate) fn note_body(&mut self, inode: InodeId, was: Kept, is: Kept) -> FsResult<()> {
        if was == is {
            return Ok(());
        }
        let place = key(BODY, &[&be(inode.0)]);
        if is.bytes == 0 {
            self.kv.delete(&place);
        } else if is.bytes < was.bytes
            && let Some(mut body) = self.kv.get(&place)
        {
            body.truncate(is.bytes as usize);
            self.kv.put(&place, &body);
        }
        for ((counter, was), (_, is)) in was.counts().into_iter().zip(is.counts()) {
            self.kv.add(counter, is - was)?;
        }
        Ok(())
    }
}
