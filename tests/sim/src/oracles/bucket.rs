//! The checks of the buckets, when all is flushed. A key here is a path from the root directory.

use super::file::Seen;
use super::ledger::Ledger;
use super::receipt::Window;
use crate::cluster::Buckets;
use crate::s3::Change;
use ebb_client::{Attr, ClientError, FileKind, FileSystem, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The folders in which Ebbtide keeps objects only for a while.
const TEMPORARY_PREFIXES: [&str; 2] = [".ebb/jobs/", ".ebb/stage/"];
/// Ebbtide's own objects that only the first bucket has.
const FIRST_BUCKET_PREFIXES: [&str; 2] = [".ebb/jobs/", ".ebb/users"];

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
    buckets: Buckets<'_>,
    ledger: &Ledger,
    is_covered: impl Fn(&str) -> bool,
    window: Window,
) -> Result<(), String> {
    let covered = buckets.paths().into_iter().filter(|key| is_covered(key) && !key.ends_with('/'));
    for path in BTreeSet::from_iter(covered.chain(ledger.paths(""))) {
        let object = buckets.get(&path);
        let seen = object.as_ref().map(|object| Seen::whole(&object.body));
        let checked = ledger.check(&path, seen.as_slice(), window);
        checked.map_err(|why| format!("in the bucket, {why}{}", changes_of(buckets, &path)))?;
    }
    match window.has_lost_data {
        true => Ok(()),
        false => ledger.check_rules(|path| buckets.get(path).is_some()),
    }
}

/// Checks that the bucket has an object for each file and nothing else, with the file's size.
pub fn check_against_tree(
    buckets: Buckets<'_>,
    tree: &BTreeMap<String, Attr>,
) -> Result<(), String> {
    let fail = |key: &str, why: String| Err(format!("{key} {why}.{}", changes_of(buckets, key)));
    for key in buckets.paths() {
        let (_, in_bucket) = buckets.locate(&key);
        let is_temporary = TEMPORARY_PREFIXES.iter().any(|prefix| in_bucket.starts_with(prefix));
        if !tree.contains_key(&key) && (is_temporary || !in_bucket.starts_with(".ebb/")) {
            return fail(&key, "is in the bucket, but not in the tree".into());
        }
    }
    for (key, attr) in tree {
        match buckets.get(key).map(|object| object.body.len() as u64) {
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
pub fn check_bytes(buckets: Buckets<'_>, key: &str, read: &[u8]) -> Result<(), String> {
    let stored = buckets.get(key).map(|object| object.body).unwrap_or_default();
    if stored == read {
        return Ok(());
    }
    let same = stored.iter().zip(read).take_while(|(a, b)| a == b).count();
    Err(format!("{key} differs from its object at offset {same}.{}", changes_of(buckets, key)))
}

/// Checks that the cluster has replaced or deleted no object of another writer (I13). No client
/// changes such a file. The keys below the `unprotected` prefixes are left out.
pub fn check_other_writers_objects(
    buckets: Buckets<'_>,
    unprotected: &[String],
) -> Result<(), String> {
    let mut foreign = BTreeSet::new();
    for change in buckets.changes() {
        match change.by {
            None if change.after.is_some() => drop(foreign.insert(change.key)),
            None => drop(foreign.remove(&change.key)),
            Some(_) if unprotected.iter().any(|prefix| change.key.starts_with(prefix)) => {}
            Some(_) if foreign.contains(&change.key) => {
                let changes = changes_of(buckets, &change.key);
                return Err(format!("another writer's object {} is damaged.{changes}", change.key));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks that no bucket has ever had an object of the other (R238, R239). The files of the second
/// bucket have keys that begin with one of `second_prefixes`, and those of the first don't.
pub fn check_separation(buckets: Buckets<'_>, second_prefixes: &[&str]) -> Result<(), String> {
    let Some(second) = buckets.second else { return Ok(()) };
    let is_of_second = |key: &str| second_prefixes.iter().any(|prefix| key.starts_with(prefix));
    let fail = |which: &str, key: &str| Err(format!("the {which} bucket has got the key {key:?}"));
    for Change { key, .. } in buckets.first.changes() {
        if is_of_second(&key) || buckets.is_in_second(&key) || key.contains('\0') {
            return fail("first", &key);
        }
    }
    for Change { key, .. } in second.store.changes() {
        let is_own = key.starts_with(".ebb/")
            && !FIRST_BUCKET_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        if !(is_own || is_of_second(&key)) || key.contains('\0') {
            return fail("second", &key);
        }
    }
    Ok(())
}

/// Describes all changes of a key.
pub fn changes_of(buckets: Buckets<'_>, key: &str) -> String {
    let lines = buckets.changes().into_iter().filter(|change| change.key == key).map(|change| {
        let by = change.by.map_or("another writer", |machine| machine.name());
        let what = change.after.map_or("deleted".to_owned(), |object| format!("{object:?}"));
        format!("\n    by {by} at {:.4?}: {what}", change.time)
    });
    format!("\n  The changes of its object:{}", String::from_iter(lines))
}
