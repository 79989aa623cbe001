//! The checks of the bucket, when all is flushed.

use super::file::Seen;
use super::ledger::Ledger;
use super::receipt::Window;
use crate::s3::S3Server;
use ebb_client::{Attr, ClientError, FileKind, FileSystem, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The folders in which Ebbtide keeps objects only for a while.
const TEMPORARY_PREFIXES: [&str; 2] = [".ebb/jobs/", ".ebb/stage/"];

/// Returns all files and directories by their keys. A directory's key ends in a slash.
pub async fn read_tree(fs: &FileSystem) -> Result<BTreeMap<String, Attr>, ClientError> {
    let (mut tree, mut dirs) = (BTreeMap::new(), vec![(String::new(), InodeId::ROOT)]);
    while let Some((prefix, dir)) = dirs.pop() {
        let (mut after, mut is_done) = (Vec::new(), false);
        while !is_done {
            let (page, is_last) = fs.readdir_with_partial_attrs(dir, &after, 1_000).await?;
            is_done = is_last;
            for entry in page {
                let mut key = format!("{prefix}{}", String::from_utf8_lossy(&entry.name));
                if entry.attr.kind == FileKind::Directory {
                    key.push('/');
                    dirs.push((key.clone(), entry.attr.inode));
                }
                tree.insert(key, entry.attr);
                after = entry.name;
            }
        }
    }
    Ok(tree)
}

/// Checks that each path of the ledger has the object that was promised, or none. The keys that are
/// `is_covered` must be paths of the ledger.
pub fn check_against_ledger(
    s3: &S3Server,
    ledger: &Ledger,
    is_covered: impl Fn(&str) -> bool,
    window: Window,
) -> Result<(), String> {
    let covered = s3.keys().into_iter().filter(|key| is_covered(key) && !key.ends_with('/'));
    for path in BTreeSet::from_iter(covered.chain(ledger.paths(""))) {
        let object = s3.get(&path);
        let seen = object.as_ref().map(|object| Seen::whole(&object.body));
        let checked = ledger.check(&path, seen.as_slice(), window);
        checked.map_err(|why| format!("in the bucket, {why}{}", changes_of(s3, &path)))?;
    }
    match window.has_lost_data {
        true => Ok(()),
        false => ledger.check_rules(|path| s3.get(path).is_some()),
    }
}

/// Checks that the bucket has an object for each file and nothing else, with the file's size.
pub fn check_against_tree(s3: &S3Server, tree: &BTreeMap<String, Attr>) -> Result<(), String> {
    let fail = |key: &str, why: String| Err(format!("{key} {why}.{}", changes_of(s3, key)));
    for key in s3.keys() {
        let is_temporary = TEMPORARY_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        if !tree.contains_key(&key) && (is_temporary || !key.starts_with(".ebb/")) {
            return fail(&key, "is in the bucket, but not in the tree".into());
        }
    }
    for (key, attr) in tree {
        match s3.get(key).map(|object| object.body.len() as u64) {
            None if attr.is_dir_without_s3_marker => {}
            None => return fail(key, "is in the tree, but not in the bucket".into()),
            Some(size) if attr.kind == FileKind::File && size != attr.size => {
                return fail(key, format!("has {} bytes, but {size} in the bucket", attr.size));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks that a file has the bytes of its object.
pub fn check_bytes(s3: &S3Server, key: &str, read: &[u8]) -> Result<(), String> {
    let stored = s3.get(key).map(|object| object.body).unwrap_or_default();
    if stored == read {
        return Ok(());
    }
    let same = stored.iter().zip(read).take_while(|(a, b)| a == b).count();
    Err(format!("{key} differs from its object at offset {same}.{}", changes_of(s3, key)))
}

/// Checks that the cluster has replaced or deleted no object of another writer (I13). No client
/// changes such a file. The keys below `unprotected` are left out.
pub fn check_other_writers_objects(s3: &S3Server, unprotected: Option<&str>) -> Result<(), String> {
    let mut foreign = BTreeSet::new();
    for change in s3.changes() {
        match change.by {
            None if change.after.is_some() => drop(foreign.insert(change.key)),
            None => drop(foreign.remove(&change.key)),
            Some(_) if unprotected.is_some_and(|prefix| change.key.starts_with(prefix)) => {}
            Some(_) if foreign.contains(&change.key) => {
                let changes = changes_of(s3, &change.key);
                return Err(format!("another writer's object {} is damaged.{changes}", change.key));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Describes all changes of a key.
pub fn changes_of(s3: &S3Server, key: &str) -> String {
    let lines = s3.changes().into_iter().filter(|change| change.key == key).map(|change| {
        let by = change.by.map_or("another writer", |machine| machine.name());
        let what = change.after.map_or("deleted".to_owned(), |object| format!("{object:?}"));
        format!("\n    by {by} at {:.4?}: {what}", change.time)
    });
    format!("\n  The changes of its object:{}", String::from_iter(lines))
}
