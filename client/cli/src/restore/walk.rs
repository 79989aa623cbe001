//! Lists the keys of a view page by page, and finds or makes the directory of each.
//!
//! The keys below a directory follow each other in a listing. So the walk remembers only the
//! directories from the root to the present key. It looks up one name at a time, and never follows
//! a symbolic link.

use super::PathNotes;
use super::attrs::FormerObject;
use super::files::{
    FileToRestore, HARD_LINKED_FILES_MAX, Restorer, UNFLUSHED_MESSAGE, WriteStamp, write_stamp,
};
use ebb_bucket::{KEY_BYTES_MAX, ListRequest, ListedObject, UNKNOWN_DIRECTORY_MODE};
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_client::{Attr, FileKind, FileOwner, InodeId, SetAttr, TimeChange, UnixNanos};
use ebb_dataplane_protocol::NAME_BYTES_MAX;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashMap;

/// Number of files that are compared or restored at once.
const FILES_AT_ONCE: usize = 32;
/// Maximum number of entries from which the owner of a directory without a past is derived.
const ENTRIES_READ_FOR_OWNER_MAX: u32 = 10_000;

/// The objects of the view that are restored.
pub(super) enum Source {
    File(ListedObject),
    /// All keys with this prefix, which is empty or ends in `/`.
    Prefix(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// Looks for obstacles, and changes nothing.
    Check,
    Restore {
        prints_paths: bool,
    },
}

/// The result of one pass.
#[derive(Default)]
pub(super) struct Report {
    pub listed_objects: u64,
    pub listed_bytes: u64,
    /// Keys that are no valid paths.
    pub skipped_keys: u64,
    /// The paths whose restore would lose data, or fail.
    pub obstacles: PathNotes,
    /// The files at the target that have several names.
    pub linked_inodes: HashMap<InodeId, WriteStamp>,
    pub files: u64,
    pub bytes: u64,
    pub unchanged_files: u64,
    /// Directories that were made, or got other attributes.
    pub directories: u64,
    /// Directories that were made, and had no marker object.
    pub directories_with_defaults: u64,
    /// Directories that were made, and whose marker object the store may have lost.
    pub directories_without_past: u64,
}

/// A directory at the target.
struct Directory {
    name: String,
    /// `None`: the directory doesn't exist, and this pass doesn't make it.
    attr: Option<Attr>,
    is_new: bool,
    /// The mtime of the directory's marker object.
    mtime: Option<UnixNanos>,
}

struct Walk<'a> {
    restorer: &'a Restorer,
    pass: Pass,
    /// The part of each key that `target` replaces.
    source_key: &'a str,
    target: &'a str,
    target_key: &'a str,
    /// Whether the files return to their own keys.
    is_in_place: bool,
    /// The directories from the root to the present key.
    entered: Vec<Directory>,
    /// The directories whose last key is in the present page.
    left: Vec<Directory>,
    /// The keys of files with which the present key begins.
    enclosing_keys: Vec<String>,
    report: Report,
}

/// Visits each object of `source`. Its place is below the path `target`, which has `target_key` in
/// the present bucket.
pub(super) fn walk_view<'a>(
    restorer: &'a Restorer,
    source: &'a Source,
    target: &'a str,
    target_key: &'a str,
    pass: Pass,
) -> LocalBoxFuture<'a, Result<Report, CliError>> {
    Box::pin(async move {
        let attr = Some(restorer.fs.getattr(InodeId::ROOT).await?);
        let (Source::File(ListedObject { key, .. }) | Source::Prefix(key)) = source;
        let mut walk = Walk {
            restorer,
            pass,
            source_key: key,
            is_in_place: key.trim_end_matches('/') == target_key,
            target,
            target_key,
            entered: vec![Directory { name: String::new(), attr, is_new: false, mtime: None }],
            left: Vec::new(),
            enclosing_keys: Vec::new(),
            report: Report::default(),
        };
        match source {
            Source::File(object) => walk.visit_page(vec![object.clone()]).await?,
            Source::Prefix(prefix) => {
                let mut request = ListRequest { prefix: prefix.clone(), ..ListRequest::default() };
                loop {
                    let page = restorer.view.list(&request).await.map_err(CliError::s3)?;
                    walk.visit_page(page.objects).await?;
                    request.continuation_token = page.next_continuation_token;
                    if request.continuation_token.is_none() {
                        break;
                    }
                }
            }
        }
        walk.left.append(&mut walk.entered);
        walk.finish_left_directories().await?;
        Ok(walk.report)
    })
}

/// Joins two parts of a path, each of which may be empty.
fn join(first: &str, second: &str) -> String {
    format!("{first}/{second}").trim_matches('/').to_owned()
}

fn is_valid_name(name: &str) -> bool {
    !["", ".", ".."].contains(&name) && name.len() <= NAME_BYTES_MAX && !name.contains('\0')
}

impl Walk<'_> {
    async fn visit_page(&mut self, mut objects: Vec<ListedObject>) -> Result<(), CliError> {
        objects.retain(|object| self.accept_key(&object.key));
        let restorer = self.restorer;
        let reads_markers = self.pass != Pass::Check;
        let markers = objects.iter().filter(|object| reads_markers && object.key.ends_with('/'));
        let reads: Vec<_> = markers.map(|marker| restorer.read_former(&marker.key)).collect();
        let marker_attrs: Vec<FormerObject> =
            stream::iter(reads).buffered(FILES_AT_ONCE).try_collect().await?;
        let mut marker_attrs = marker_attrs.into_iter();
        let mut files = Vec::new();
        let target_prefix_bytes = restorer.present.config().key_prefix().len();
        for object in objects {
            self.report.listed_objects += 1;
            self.report.listed_bytes = self.report.listed_bytes.saturating_add(object.size);
            let below = &object.key[self.source_key.len()..];
            let (path, present_key) = (join(self.target, below), join(self.target_key, below));
            let is_marker = object.key.ends_with('/');
            if target_prefix_bytes + present_key.len() + usize::from(is_marker) > KEY_BYTES_MAX {
                self.add_obstacle(&path, "its key would be too long: give --to a shorter path")?;
            } else if is_marker {
                let marker = marker_attrs.next();
                Box::pin(self.enter(&path, marker.as_ref())).await?;
                if let Some(marker) = &marker {
                    let restored = Box::pin(self.restore_directory_attrs(&path, marker)).await;
                    restored.map_err(|e| e.context(format!("/{path}")))?;
                } else if Box::pin(self.has_unflushed_attrs(&object.key)).await? {
                    self.add_obstacle(&path, UNFLUSHED_MESSAGE)?;
                }
            } else {
                let dir_path = path.rsplit_once('/').map_or("", |(dir, _)| dir);
                Box::pin(self.enter(dir_path, None)).await?;
                let dir = self.entered.last().and_then(|dir| dir.attr.clone());
                files.push(FileToRestore { object, path, present_key, dir });
            }
        }
        match self.pass {
            Pass::Check => self.check_files(&files).await?,
            Pass::Restore { prints_paths } => self.restore_files(&files, prints_paths).await?,
        }
        self.finish_left_directories().await
    }

    /// Whether a mount would show this key. Must be called for the keys in their order.
    fn accept_key(&mut self, key: &str) -> bool {
        if key.is_empty() || key.split('/').next() == Some(".ebb") {
            return false;
        }
        self.enclosing_keys.retain(|file| key.starts_with(file.as_str()));
        let is_hidden = self.enclosing_keys.iter().any(|file| key[file.len()..].starts_with('/'));
        let below = key.get(self.source_key.len()..);
        let top = below.and_then(|below| below.split('/').next());
        let is_in_other_bucket =
            self.restorer.added_directories.iter().any(|added| Some(added.as_str()) == top);
        let is_path = below.is_some_and(|below| below.split_terminator('/').all(is_valid_name));
        // With `--to`, a user's `.ebb` could land on the cluster's own, which has the jobs.
        let is_reserved = self.target_key.is_empty() && top == Some(".ebb")
            || below.is_some_and(|below| {
                self.restorer.present.check_new_key(&join(self.target_key, below)).is_err()
            });
        if is_hidden || is_in_other_bucket || is_reserved || !is_path {
            self.report.skipped_keys += 1;
            return false;
        }
        if !key.ends_with('/') {
            self.enclosing_keys.push(key.to_owned());
        }
        true
    }

    /// Makes `path` the last of the entered directories. `marker` is its listed marker.
    async fn enter(&mut self, path: &str, marker: Option<&FormerObject>) -> Result<(), CliError> {
        let restorer = self.restorer;
        let names: Vec<&str> = path.split_terminator('/').collect();
        let pairs = self.entered[1..].iter().zip(names.iter().copied());
        let common = pairs.take_while(|(dir, name)| dir.name == *name).count();
        self.left.extend(self.entered.drain(common + 1..));
        for (depth, name) in names.iter().copied().enumerate().skip(common) {
            let path = names[..=depth].join("/");
            let with_path = |e: CliError| e.context(format!("/{path}"));
            let parent = self.entered.last().and_then(|dir| dir.attr.clone());
            let mut attr = restorer.look_up(parent.as_ref(), name).await.map_err(with_path)?;
            let is_new = attr.is_none();
            if attr.take_if(|old| old.kind != FileKind::Directory).is_some() {
                self.add_obstacle(&path, "it was a directory, and is none now: rename it")?;
            }
            self.entered.push(Directory { name: name.to_owned(), attr, is_new, mtime: None });
            if is_new && self.pass != Pass::Check {
                let marker = marker.filter(|_| depth + 1 == names.len());
                Box::pin(self.make_directory(&path, parent, marker)).await.map_err(with_path)?;
            }
        }
        Ok(())
    }

    /// Makes the last entered directory. It has its mode and owner at once, because a restore may
    /// be interrupted.
    async fn make_directory(
        &mut self,
        path: &str,
        parent: Option<Attr>,
        listed_marker: Option<&FormerObject>,
    ) -> Result<(), CliError> {
        let (restorer, view) = (self.restorer, &self.restorer.view);
        let parent = parent.filter(|_| !restorer.is_dry_run);
        let ancestor_key = self.key_of_ancestor(path);
        let ancestor_marker = match &ancestor_key {
            Some(key) => Box::pin(restorer.find_former(key)).await?,
            None => None,
        };
        let former_key = ancestor_key.or_else(|| self.key_of_restored_directory(path));
        let lost_key = former_key.filter(|_| view.lacks_past_of_directories());
        let default_owner = (view.config().uid, view.config().gid);
        let (mode, (uid, gid)) = match (listed_marker.or(ancestor_marker.as_ref()), lost_key) {
            (Some(FormerObject { attrs, .. }), _) => (attrs.mode, (attrs.uid, attrs.gid)),
            (None, Some(_)) if parent.is_none() => {
                self.report.directories_without_past += 1;
                return Ok(());
            }
            (None, Some(key)) => {
                self.report.directories_without_past += 1;
                let owner = view.owner_of_unknown_directory(&key, ENTRIES_READ_FOR_OWNER_MAX).await;
                (UNKNOWN_DIRECTORY_MODE, owner.map_err(CliError::s3)?)
            }
            (None, None) => {
                self.report.directories_with_defaults += 1;
                (view.config().dir_mode, default_owner)
            }
        };
        if let (Some(parent), Some(dir)) = (parent, self.entered.last_mut()) {
            let (name, owner) = (dir.name.as_bytes(), FileOwner { uid, gid });
            dir.attr = Some(restorer.fs.mkdir(parent.inode, name, mode, owner).await?);
        }
        match &ancestor_marker {
            Some(marker) => self.restore_directory_attrs(path, marker).await,
            None => Ok(()),
        }
    }

    /// Returns the prefix that the view has for `path`, if that is the target or below it.
    fn key_of_restored_directory(&self, path: &str) -> Option<String> {
        let below = path.strip_prefix(self.target)?.trim_start_matches('/');
        let slash = if below.is_empty() { "" } else { "/" };
        Some(format!("{}{below}{slash}", self.source_key))
    }

    /// Returns the key of the marker of `path`, if that is above the restored files. The listing
    /// lacks such a marker, but its mode may be all that keeps them private.
    fn key_of_ancestor(&self, path: &str) -> Option<String> {
        let below = self.target.strip_prefix(path)?.strip_prefix('/')?;
        self.target_key.strip_suffix(below).filter(|_| self.is_in_place).map(str::to_owned)
    }

    /// An obstacle that appears after the check ends the restore.
    fn add_obstacle(&mut self, path: &str, why: &str) -> Result<(), CliError> {
        if self.pass != Pass::Check {
            return Err(CliError::data_at_risk(format!("/{path}: {why}")));
        }
        self.report.obstacles.add(path, why);
        Ok(())
    }

    /// Whether the last entered directory is dirty, and would get other attributes from its marker.
    async fn has_unflushed_attrs(&self, marker_key: &str) -> Result<bool, CliError> {
        let attr = self.entered.last().and_then(|dir| dir.attr.as_ref());
        let Some(dirty) = attr.filter(|attr| attr.is_dirty) else { return Ok(false) };
        let former = self.restorer.read_former(marker_key).await?;
        Ok(!self.restorer.has_attrs(dirty, &former.attrs).await?)
    }

    /// Gives the last entered directory the mode, owner and extended attributes of its marker.
    async fn restore_directory_attrs(
        &mut self,
        path: &str,
        marker: &FormerObject,
    ) -> Result<(), CliError> {
        let (restorer, attrs) = (self.restorer, &marker.attrs);
        restorer.note_unsigned_policies(path, marker);
        let Some(dir) = self.entered.last_mut() else { return Ok(()) };
        dir.mtime = Some(attrs.mtime);
        let Some(old) = &dir.attr else { return Ok(()) };
        let lacks_xattrs = dir.is_new && !attrs.optional_attrs.xattrs().is_empty();
        if !lacks_xattrs && restorer.has_attrs(old, attrs).await? {
            return Ok(());
        }
        // The directory may have been changed since the check. Cached attributes don't show that.
        if !dir.is_new && Box::pin(restorer.fs.getattr_uncached(old.inode)).await?.is_dirty {
            return Err(CliError::data_at_risk(UNFLUSHED_MESSAGE));
        }
        self.report.directories += u64::from(!dir.is_new);
        if !restorer.is_dry_run {
            restorer.set_attrs(path, old.inode, attrs, None).await?;
        }
        Ok(())
    }

    /// Sets the times of the new directories that get no further entry, which would change them.
    async fn finish_left_directories(&mut self) -> Result<(), CliError> {
        for dir in std::mem::take(&mut self.left).into_iter().filter(|dir| dir.is_new) {
            self.report.directories += 1;
            if let (Some(attr), Some(mtime)) = (dir.attr, dir.mtime) {
                let time = Some(TimeChange::At(mtime));
                let set = SetAttr { atime: time, mtime: time, ..SetAttr::default() };
                Box::pin(self.restorer.fs.setattr(attr.inode, set)).await?;
            }
        }
        Ok(())
    }

    async fn check_files(&mut self, files: &[FileToRestore]) -> Result<(), CliError> {
        let restorer = self.restorer;
        let lookups: Vec<_> = files.iter().map(|file| restorer.check_file(file)).collect();
        let found: Vec<(Option<Attr>, Option<&str>)> =
            stream::iter(lookups).buffered(FILES_AT_ONCE).try_collect().await?;
        for (file, (old, why)) in files.iter().zip(found) {
            let Some(old) = old else { continue };
            if let Some(why) = why {
                self.add_obstacle(&file.path, why)?;
            } else if old.nlink > 1 && self.report.linked_inodes.len() < HARD_LINKED_FILES_MAX {
                self.report.linked_inodes.insert(old.inode, write_stamp(&old));
            }
        }
        Ok(())
    }

    async fn restore_files(
        &mut self,
        files: &[FileToRestore],
        prints_paths: bool,
    ) -> Result<(), CliError> {
        let restorer = self.restorer;
        let restores: Vec<_> = files
            .iter()
            .map(|file| async move { (file, Box::pin(restorer.restore_file(file)).await) })
            .collect();
        let mut results = stream::iter(restores).buffer_unordered(FILES_AT_ONCE);
        while let Some((file, result)) = results.next().await {
            let is_restored = result.map_err(|e| e.context(format!("/{}", file.path)))?;
            if !is_restored {
                self.report.unchanged_files += 1;
                restorer.bar.inc(file.object.size);
                continue;
            }
            self.report.files += 1;
            self.report.bytes += file.object.size;
            if prints_paths {
                output::print_line(&format!("/{}", file.path))?;
            }
        }
        Ok(())
    }
}
