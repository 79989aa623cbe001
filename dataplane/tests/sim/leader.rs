//! The next steps of the simulated metadata leader: it flushes, truncates and evicts.

use super::files::{Flush, seal_item};
use super::*;
use ebb_dataplane_protocol::control::{FlushCommitNotification, PutObject, PutPrecondition};

impl Sim {
    /// The leader's next step for a random file.
    pub fn flush_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        // Sealed elsewhere, and given up before this core got the seal.
        let given_up = self.rng.random_bool(0.3);
        let f = &mut self.files.all[file];
        match f.flush.clone() {
            Flush::None if f.size > 0 && f.layout.truncates.is_empty() && given_up => {
                f.unsealed = Some(f.generation);
                f.generation = f.generation.next();
            }
            Flush::None if f.size > 0 && f.layout.truncates.is_empty() => {
                f.unsealed = None;
                // After the seal's answer, no write of g may be acked, so the model is fixed then.
                f.flush = Flush::Sealing;
                f.sealed = f.generation;
                let items = vec![seal_item(f.inode, f.generation)];
                self.control(&ControlRequest::Seal(MapVersion(1), items), What::Seal(file));
            }
            Flush::Sealed(bytes) if !f.quiet => {
                if self.rng.random_bool(0.2) {
                    self.files.all[file].flush = Flush::Ending;
                    let f = &self.files.all[file];
                    let items = vec![(f.inode, f.sealed)];
                    self.control(
                        &ControlRequest::FlushAborted(MapVersion(1), items),
                        What::Abort(file),
                    );
                    return;
                }
                let item = PutObject {
                    signature_expires_at_unix_s: None,
                    inode: f.inode,
                    sealed_generation: f.sealed,
                    read_access_grant: f.meta_grant(),
                    s3_key: format!("f{file}-{}", f.sealed),
                    size: bytes.len() as u64,
                    metadata: Vec::new(),
                    precondition: PutPrecondition::None,
                };
                f.quiet = true;
                self.control(&ControlRequest::PutObjects(vec![item]), What::Put { file });
            }
            Flush::Stored(bytes, etag) => {
                // FlushCommit: a new layout, then FlushDone to the core.
                let old = f.layout.clone();
                f.previous = Some((old.clone(), f.generation));
                let length = bytes.len() as u64;
                f.layout.version = LayoutVersion(old.version.0 + 1);
                f.layout.content_id = ContentId(old.content_id.0 + 1000);
                f.layout.last_flushed_generation = f.sealed;
                f.layout.truncates.clear();
                f.layout.backing_object = Some(BackingObject {
                    key: format!("f{file}-{}", f.sealed),
                    etag,
                    length,
                    truncated_to_bytes: length,
                });
                f.flush = Flush::Ending;
                let done = FlushCommitNotification {
                    inode: f.inode,
                    flushed_write_generation: f.sealed,
                    new_content_id: f.layout.content_id,
                    old_content_id: old.content_id,
                    new_object_valid_bytes: length,
                    old_object_valid_bytes: old.backing_object.map_or(0, |b| b.valid_bytes()),
                };
                self.control(
                    &ControlRequest::FlushDone(MapVersion(1), vec![done]),
                    What::FlushDone(file),
                );
            }
            _ => {}
        }
    }

    /// Truncates a random file. The core learns the new layout from a client or from ApplyLayouts,
    /// whichever comes first.
    pub fn truncate_step(&mut self) {
        let file = self.rng.random_range(0..self.files.all.len());
        let f = &self.files.all[file];
        // The model must not change during a request.
        if !f.busy.is_empty() || f.quiet || f.flush != Flush::None || f.layout.truncates.len() >= 8
        {
            return;
        }
        let at = self.rng.random_range(0..=f.size);
        let f = &mut self.files.all[file];
        f.layout.truncates.push(PendingTruncate {
            last_truncated_write_generation: f.generation,
            new_size_bytes: at,
        });
        f.layout.version = LayoutVersion(f.layout.version.0 + 1);
        f.generation = f.generation.next();
        f.unsealed = None;
        f.size = at;
        f.model[at as usize..].fill(0);
        f.acked.clear();
        if let Some(b) = f.layout.backing_object.as_mut() {
            b.truncated_to_bytes = b.truncated_to_bytes.min(at);
        }
        self.tally.truncates += 1;
        let grant = self.files.all[file].meta_grant();
        let version = self.files.all[file].layout.version;
        self.control(&ControlRequest::ApplyLayouts(vec![grant]), What::Truncate(file, version));
    }

    pub fn evict_step(&mut self) {
        self.control(&ControlRequest::EvictClean(vec![]), What::Evict);
    }
}
