//! Lists the keys of a view page by page, and finds or makes the directory of each.
//!
//! The keys below a directory follow each other in a listing. So the walk remembers only the
//! directories from the root to the present key. It looks up one name at a time, and never follows
//! a symbolic link.

use super::files::{
    FileToRestore, HARD_LINKED_FILES_MAX, Restorer, UNFLUSHED_MESSAGE, WriteStamp, write_stamp,
};
use super::s3_error;
use ebb_bucket::{ListRequest, ListedObject};
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_client::{Attr, FileKind, FileOwner, InodeId, SetAttr, TimeChange, UnixNanos};
use ebb_dataplane_protocol::NAME_BYTES_MAX;
use ebb_metaplane_protocol::flush::AttrsFromS3Object;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashMap;

/// Number of files that are compared or restored at once.
const FILES_AT_ONCE: usize = 32;
/// Maximum number of paths that a refusal names.
const NAMED_OBSTACLES_MAX: usize = 10;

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
    /// Number of paths whose restore would lose data.
    pub obstacle_count: u64,
    pub first_obstacles: Vec<String>,
    /// The files at the target that have several names.
    pub linked_inodes: HashMap<InodeId, WriteStamp>,
    pub files: u64,
    pub bytes: u64,
    pub unchanged_files: u64,
    /// Directories that were made, or got other attributes.
    pub directories: u64,
    /// Directories that were made without a marker object in the view.
    pub directories_with_defaults: u64,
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
    /// Length of the part of each key that `target` replaces.
    source_key_bytes: usize,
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
            source_key_bytes: key.len(),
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
                    let page = restorer.view.list(&request).await.map_err(s3_error)?;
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
        let reads: Vec<_> = markers.map(|marker| restorer.read_attrs(&marker.key)).collect();
        let marker_attrs: Vec<AttrsFromS3Object> =
            stream::iter(reads).buffered(FILES_AT_ONCE).try_collect().await?;
        let mut marker_attrs = marker_attrs.into_iter();
        let mut files = Vec::new();
        for object in objects {
            self.report.listed_objects += 1;
            self.report.listed_bytes += object.size;
            let below = &object.key[self.source_key_bytes..];
            let (path, present_key) = (join(self.target, below), join(self.target_key, below));
            if object.key.ends_with('/') {
                Box::pin(self.enter(&path)).await?;
                if let Some(attrs) = marker_attrs.next() {
                    let restored = Box::pin(self.restore_directory_attrs(&attrs)).await;
                    restored.map_err(|e| e.context(format!("/{path}")))?;
                } else if Box::pin(self.has_unflushed_attrs(&object.key)).await? {
                    self.add_obstacle(&path, UNFLUSHED_MESSAGE)?;
                }
            } else {
                Box::pin(self.enter(path.rsplit_once('/').map_or("", |(dir, _)| dir))).await?;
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
        let below = key.get(self.source_key_bytes..);
        let top = below.and_then(|below| below.split('/').next());
        let is_in_other_bucket =
            self.restorer.added_directories.iter().any(|added| Some(added.as_str()) == top);
        let is_path = below.is_some_and(|below| below.split_terminator('/').all(is_valid_name));
        if is_hidden || is_in_other_bucket || !is_path {
            self.report.skipped_keys += 1;
            return false;
        }
        if !key.ends_with('/') {
            self.enclosing_keys.push(key.to_owned());
        }
        true
    }

    /// Makes `path` the last of the entered directories.
    async fn enter(&mut self, path: &str) -> Result<(), CliError> {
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
            let makes_it = is_new && self.pass != Pass::Check && !restorer.is_dry_run;
            if let Some(parent) = parent.filter(|_| makes_it) {
                let config = restorer.view.config();
                let owner = FileOwner { uid: config.uid, gid: config.gid };
                let made = restorer.fs.mkdir(parent.inode, name.as_bytes(), config.dir_mode, owner);
                attr = Some(made.await.map_err(|e| with_path(e.into()))?);
            }
            self.entered.push(Directory { name: name.to_owned(), attr, is_new, mtime: None });
            if is_new
                && self.pass != Pass::Check
                && let Some(key) = self.key_of_ancestor(&path)
                && let Some(attrs) = Box::pin(restorer.find_attrs(&key)).await.map_err(with_path)?
            {
                Box::pin(self.restore_directory_attrs(&attrs)).await.map_err(with_path)?;
            }
        }
        Ok(())
    }

    /// Returns the key of the marker of `path`, if that is above the restored files. The listing
    /// lacks such a marker, but its mode may be all that keeps them private.
    fn key_of_ancestor(&self, path: &str) -> Option<String> {
        let below = self.target.strip_prefix(path)?.strip_prefix('/')?;
        self.target_key.strip_suffix(below).filter(|_| self.is_in_place).map(str::to_owned)
    }

    /// An obstacle that appears after the check ends the restore.
    fn add_obstacle(&mut self, path: &str, why: &str) -> Result<(), CliError> {
        let text = format!("/{path}: {why}");
        if self.pass != Pass::Check {
            return Err(CliError::data_at_risk(text));
        }
        self.report.obstacle_count += 1;
        if self.report.first_obstacles.len() < NAMED_OBSTACLES_MAX {
            self.report.first_obstacles.push(text);
        }
        Ok(())
    }

    /// Whether the last entered directory is dirty, and would get other attributes from its marker.
    async fn has_unflushed_attrs(&self, marker_key: &str) -> Result<bool, CliError> {
        let attr = self.entered.last().and_then(|dir| dir.attr.as_ref());
        let Some(dirty) = attr.filter(|attr| attr.is_dirty) else { return Ok(false) };
        let former = self.restorer.read_attrs(marker_key).await?;
        Ok(!self.restorer.has_attrs(dirty, &former).await?)
    }

    /// Gives the last entered directory the mode, owner and extended attributes of its marker.
    async fn restore_directory_attrs(&mut self, attrs: &AttrsFromS3Object) -> Result<(), CliError> {
        let restorer = self.restorer;
        let Some(dir) = self.entered.last_mut() else { return Ok(()) };
        dir.mtime = Some(attrs.mtime);
        let Some(old) = &dir.attr else { return Ok(()) };
        if restorer.has_attrs(old, attrs).await? {
            return Ok(());
        }
        self.report.directories += u64::from(!dir.is_new);
        if !restorer.is_dry_run {
            restorer.set_attrs(old.inode, attrs, None).await?;
        }
        Ok(())
    }

    /// Sets the times of the new directories that get no further entry, which would change them.
    async fn finish_left_directories(&mut self) -> Result<(), CliError> {
        for dir in std::mem::take(&mut self.left).into_iter().filter(|dir| dir.is_new) {
            self.report.directories += 1;
            self.report.directories_with_defaults += u64::from(dir.mtime.is_none());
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
        let lookups: Vec<_> =
            files.iter().map(|file| restorer.find_old_and_obstacle(file)).collect();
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
