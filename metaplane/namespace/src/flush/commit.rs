//! Applies the results of uploads to S3 (PROTOCOL §3, §8–9). An inode becomes clean only when S3
//! has confirmed an object with exactly the inode's current generation, at the key of its path
//! (I3).

use crate::bucket::key_state::{ExpectedObject, KeyState};
use crate::state::dirtiness::{Flush, Phase};
use crate::state::inode::LoadedInode;
use crate::state::tables::Ctx;
use ebb_dataplane_protocol::{BackingObject, InodeId, LayoutVersion};
use ebb_metaplane_protocol::FsResult;
use ebb_metaplane_protocol::flush::{AttemptResult, FlushOutcome, OutsideChange, PrimaryNotice};

impl Ctx<'_> {
    pub(crate) fn flush_commit(&mut self, outcomes: &[FlushOutcome]) -> FsResult<()> {
        for o in outcomes {
            self.apply_s3_result(o.nonce, &o.result)?;
        }
        Ok(())
    }

    /// Applies the result of an upload to the S3 key's state and to the inode. If the inode is
    /// gone, or no longer waits for this upload, only the key's state changes. The caller has
    /// deleted the nonce's record.
    pub(crate) fn settle_store(
        &mut self,
        inode: InodeId,
        nonce: u128,
        s3_key: &str,
        mut state: KeyState,
        result: &AttemptResult,
        may_be_overwritten: bool,
    ) -> FsResult<()> {
        let flush = match self.read().find_inode(inode)? {
            Some(n) => match &n.phase {
                Phase::Flushing(f) if f.nonce == nonce => Some((f.clone(), n)),
                _ => None,
            },
            None => None,
        };
        match result {
            AttemptResult::Stored { etag, length } => {
                state.expected = ExpectedObject::Etag(etag.clone());
                self.put_key(s3_key, &state)?;
                match flush {
                    // An earlier request whose reply was lost may still overwrite the new object.
                    // So the file stays dirty, and is uploaded again (R33).
                    flush if may_be_overwritten => self.requeue_flush(flush),
                    Some((f, n)) => self.commit(n, f, etag, *length),
                    None => Ok(()),
                }
            }
            AttemptResult::Missing | AttemptResult::Deleted => {
                state.expected = ExpectedObject::Absent;
                self.put_key(s3_key, &state)?;
                self.requeue_flush(flush)
            }
            AttemptResult::Foreign(object) => {
                // Overwrite the unexpected object in two cases. A temporary key is used only by
                // this cluster. And a directory marker belongs to the directory, even if another
                // program wrote it.
                let marker = s3_key.ends_with('/');
                let overwrite = marker || s3_key.starts_with(".ebb/");
                state.expected = if overwrite {
                    ExpectedObject::Etag(object.etag.clone())
                } else {
                    ExpectedObject::Absent
                };
                self.put_key(s3_key, &state)?;
                let named = flush.is_some();
                // If the flush only changed attributes of the object at this key, the file has no
                // dirty bytes to save. The other program's object then simply replaces the file's
                // content, without a conflict name.
                let outside = flush.as_ref().and_then(|(f, n)| {
                    let base = n.layout.backing.as_ref().filter(|b| b.key == s3_key)?;
                    (f.copies_base && n.generation == f.generation).then(|| OutsideChange {
                        inode,
                        lineage: n.layout.lineage,
                        old_etag: Some(base.etag.clone()),
                        object: Some(object.clone()),
                    })
                });
                self.requeue_flush(flush)?;
                if marker && named {
                    return self.adopt_foreign_dir_marker(inode, s3_key, &object.etag);
                }
                if overwrite {
                    return Ok(());
                }
                if let Some(change) = outside
                    && self.apply_outside_change(&change)?
                {
                    return Ok(());
                }
                if named {
                    self.resolve_key_conflict(inode, s3_key, object)
                } else {
                    self.import_foreign_object(s3_key, object)
                }
            }
            AttemptResult::LateObject(found) => {
                self.put_key(s3_key, &state)?;
                self.requeue_flush(flush)?;
                self.record_late_object(s3_key, found)
            }
            AttemptResult::Failed(_) | AttemptResult::Ambiguous => {
                self.put_key(s3_key, &state)?;
                self.requeue_flush(flush)
            }
        }
    }

    fn requeue_flush(&mut self, flush: Option<(Flush, LoadedInode)>) -> FsResult<()> {
        match flush {
            Some((f, mut n)) => {
                // S3 may still execute this upload, whose link tag the objects of the file's hard
                // links don't have. Raise `meta_version`, to force another upload even if the next
                // seal finds no dirty data.
                let is_stored = n.meta_version == n.stored_meta;
                n.meta_version += u64::from(n.has_links() && is_stored && !f.copies_base);
                self.abort_flush(n, f)
            }
            None => Ok(()),
        }
    }

    /// Makes a marker object that another program wrote the backing object of a directory. The
    /// directory's next flush copies that marker, with the directory's attributes.
    fn adopt_foreign_dir_marker(&mut self, dir: InodeId, s3_key: &str, etag: &str) -> FsResult<()> {
        let mut n = self.read().inode(dir)?;
        let (etag, key) = (etag.to_owned(), s3_key.to_owned());
        let old = n.layout.backing.replace(BackingObject { key, etag, length: 0, limit: 0 });
        n.set_foreign(true);
        // The other program's marker lacks the directory's attributes, so they must be uploaded
        // again.
        n.stored_meta = 0;
        if let Some(old) = old.filter(|old| old.key != s3_key) {
            self.release_key(&old.key, dir)?;
        }
        self.save(n)?;
        self.set_owner(s3_key, dir);
        Ok(())
    }

    /// Makes a newly uploaded object the inode's backing object. If the old object is at another
    /// key, schedules its delete (I6).
    fn commit(&mut self, mut n: LoadedInode, f: Flush, etag: &str, length: u64) -> FsResult<()> {
        let old = n.layout.backing.take();
        let old_content = n.layout.content;
        n.layout.inline_bytes = 0;
        n.layout.content = n.next_content();
        n.layout.version = LayoutVersion(n.layout.version.0 + 1);
        n.layout.clean_generation = n.layout.clean_generation.max(f.generation);
        let limit = length.min(f.limit);
        n.layout.backing =
            Some(BackingObject { key: f.key.clone(), etag: etag.to_owned(), length, limit });
        n.base_lost = false;
        n.set_base_replaced(false);
        let links_since = n.has_links().then_some(n.dirty_since);
        n.stored_meta = f.meta_version;
        n.validated = self.now;
        let settled = n.generation == f.generation
            && self.read().target_key(&n)?.is_none_or(|k| n.matches_object_at(&k));
        n.phase = if settled { Phase::Clean } else { Phase::Dirty };
        n.dirty_since = self.now;
        let (id, file) = (n.id, n.is_file());
        let notice = PrimaryNotice::FlushDone {
            inode: id,
            generation: f.generation,
            content: n.layout.content,
            old_content,
            valid_bytes: limit,
            old_valid_bytes: f.old_valid_bytes,
            alloc_limit: n.end_offset_on_nodes(),
        };
        // Release the old key before saving the inode, because the key's expected etag is read from
        // the saved record.
        let moved_from = old.filter(|b| b.key != f.key);
        if let Some(b) = &moved_from {
            self.release_key(&b.key, id)?;
        }
        self.save(n)?;
        self.set_owner(&f.key, id);
        if let Some(since) = links_since {
            self.mark_links_dirty(id, since)?;
        }
        if file {
            self.queue_primary_notice(notice)?;
        }
        Ok(())
    }
}
