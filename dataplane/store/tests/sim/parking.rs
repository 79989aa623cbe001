//! The workload's moves of placement groups, and the check of each clean extent (R284).

use super::driver::*;
use super::model::Op;
use super::oracle::{Check, ensure, scopes};
use ebb_dataplane_protocol::control::FlushCommitNotification;
use ebb_dataplane_protocol::*;
use ebb_store::*;
use rand::RngExt;

impl World {
    /// A file's groups move to another core, which overwrites and flushes the file. The groups come
    /// back, and the leader repeats the notice of that flush.
    pub fn leave_and_return(&mut self) -> Check {
        self.store.allow_parking();
        let pg = PgId(self.rng.random_range(0..PGS));
        self.store.set_pg_membership(pg, self.rng.random());
        let f = self.rng.random_range(0..self.files.len());
        let File { inode, content: old, valid, .. } = self.files[f];
        // The notice names generation 0, which must mean none of this store's writes.
        let is_written = |scope: &FileScopeInPg| {
            self.head.inodes.get(scope).is_some_and(|i| i.marks.contains_key(&Generation(0)))
        };
        if self.files[f].flush.is_some()
            || scopes(inode).iter().any(is_written)
            || self.plans.iter().any(|plan| plan.op.write_generation == Generation(0))
        {
            return Ok(());
        }
        let mut parked = scopes(inode);
        parked.retain(|scope| matches!(self.store.park_clean_data(scope.pg), Ok(Some(_))));
        if parked.is_empty() || self.rng.random_bool(0.3) {
            return Ok(());
        }
        let mut object = self.objects[&(inode, old)].clone();
        object.blocks.values_mut().for_each(|block| *block = self.random_block());
        let file = &mut self.files[f];
        file.contents += 1;
        file.content = ContentId(file.contents);
        file.version.0 += 1;
        let done = FlushCommitNotification {
            inode,
            flushed_write_generation: Generation(0),
            new_content_id: file.content,
            old_content_id: old,
            new_object_valid_bytes: valid,
            old_object_valid_bytes: valid,
        };
        self.objects.insert((inode, done.new_content_id), object);
        self.counts.missed_flushes += 1;
        for scope in parked {
            let r = self.store.record_flush_done(scope.pg, &done);
            self.control(r, Op::FlushDone(scope.pg, done))?;
        }
        Ok(())
    }

    /// Compares each clean extent on the disk with the object that its content id names.
    pub fn compare_clean_extents_with_objects(&mut self) -> Check {
        for extent in list_clean_extents(&mut self.disk).map_err(|e| e.to_string())? {
            self.counts.parked_extents_recovered += u64::from(extent.is_parked);
            let object = &self.objects[&(extent.inode, extent.content_id)];
            let ByteRange { start, end } = extent.file_range;
            for at in (start..end).step_by(4096) {
                let chunk_bytes = u64::from(CHUNK_BYTES);
                let block = ((at / chunk_bytes) as u32, (at % chunk_bytes / 4096) as u32);
                let stored = self.disk.read(extent.device_byte_offset + at - start, 4096);
                let valid = (end - at).min(4096) as usize;
                ensure(stored[..valid] == object.block(block, u64::MAX)[..valid], || {
                    format!("{extent:?} differs from its object at byte {at}")
                })?;
            }
        }
        Ok(())
    }
}
