//! The order in which one program's checkpoints reach the bucket (SEMANTICS.md). The check goes
//! through the bucket's history, and looks at the bucket as it was after each change:
//!
//! - Once a checkpoint was whole, one is.
//! - A marker arrives after its files. It may outlast them, because deletes have no order among
//!   themselves.
//! - A pointer has its files for as long as it names them.

use super::content::Content;
use crate::s3::Change;
use std::time::Duration;

/// A file at its final path, with its final bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedFile {
    pub path: String,
    pub content: Content,
    pub size: u64,
}

impl SavedFile {
    pub fn bytes(&self) -> Vec<u8> {
        self.content.bytes(0..self.size)
    }

    fn is_stored_by(&self, change: &Change) -> bool {
        change.key == self.path
            && change.after.as_ref().is_some_and(|object| object.body == self.bytes())
    }
}

/// All that a program is going to save as one checkpoint.
#[derive(Clone, Debug, Default)]
pub struct Checkpoint {
    pub files: Vec<SavedFile>,
    /// A further file of the checkpoint, which says that the others are there.
    pub marker: Option<SavedFile>,
    /// The file that names the newest checkpoint, as it is when it names this one.
    pub pointer: Option<SavedFile>,
    /// When the program began to remove it. From then on even the tree may have only the marker.
    pub removed_at: Option<Duration>,
}

/// Checks the `changes` of a bucket. Returns how many of the checkpoints were ever whole there.
pub fn check(checkpoints: &[Checkpoint], changes: &[Change]) -> Result<usize, String> {
    let files = checkpoints.iter().flat_map(|c| c.files.iter().chain(&c.marker).chain(&c.pointer));
    let (files, mut stored) = (Vec::from_iter(files), Vec::<&SavedFile>::new());
    let (mut was_whole, mut history) = (vec![false; checkpoints.len()], String::new());
    for change in changes.iter().filter(|change| files.iter().any(|f| f.path == change.key)) {
        stored.retain(|file| file.path != change.key);
        stored.extend(files.iter().copied().filter(|file| file.is_stored_by(change)));
        let what = change.after.as_ref().map(|object| format!("{} bytes", object.body.len()));
        let what = what.unwrap_or_else(|| "deleted".into());
        history += &format!("\n    at {:.4?}: {}: {what}", change.time, change.key);
        let fail = |why: String| Err(format!("{why}. The bucket's changes until then:{history}"));

        let mut is_any_whole = false;
        for (checkpoint, was_whole) in checkpoints.iter().zip(&mut was_whole) {
            let Checkpoint { marker, pointer, removed_at, .. } = checkpoint;
            let Some(missing) = checkpoint.files.iter().find(|file| !stored.contains(file)) else {
                let is_whole = marker.as_ref().is_none_or(|marker| stored.contains(&marker));
                *was_whole |= is_whole;
                is_any_whole |= is_whole;
                continue;
            };
            if let Some(marker) = marker
                && marker.is_stored_by(change)
                && removed_at.is_none_or(|at| at > change.time)
            {
                return fail(format!("the marker {} is before {}", marker.path, missing.path));
            }
            if let Some(pointer) = pointer
                && stored.contains(&pointer)
            {
                return fail(format!("the pointer {} lacks {}", pointer.path, missing.path));
            }
        }
        if !is_any_whole && was_whole.contains(&true) {
            return fail("the bucket has no whole checkpoint any more".into());
        }
    }
    Ok(was_whole.into_iter().filter(|was_whole| *was_whole).count())
}

/// Returns each time at which the bucket got a whole checkpoint that is newer than all before.
pub fn times_of_newer_checkpoints(checkpoints: &[Checkpoint], changes: &[Change]) -> Vec<Duration> {
    let (mut stored, mut next, mut times) = (Vec::<&SavedFile>::new(), 0, Vec::new());
    for change in changes {
        stored.retain(|file| file.path != change.key);
        for (step, checkpoint) in checkpoints.iter().enumerate().skip(next) {
            let files = || checkpoint.files.iter().chain(&checkpoint.marker);
            stored.extend(files().filter(|file| file.is_stored_by(change)));
            if files().all(|file| stored.contains(&file)) {
                next = step + 1;
                times.push(change.time);
            }
        }
    }
    times
}
