//! Compares listings of random trees with the definition: sort the keys, group them, split them
//! into pages.

use super::*;
use std::collections::{BTreeMap, BTreeSet};

/// Folders by inode. Each has its entries by name.
#[derive(Default)]
struct Model(BTreeMap<u64, BTreeMap<String, Attr>>);

fn attr(inode: u64, kind: FileKind, is_dir_without_s3_marker: bool) -> Attr {
    let (mode, uid, gid, nlink, size, atime, mtime, ctime, etag) = Default::default();
    let (write_generation, content_id, object_lineage, is_dirty, has_xattrs, is_in_job_dir, volume) =
        Default::default();
    let inode = InodeId(inode);
    Attr {
        inode,
        kind,
        mode,
        uid,
        gid,
        nlink,
        size,
        atime,
        mtime,
        ctime,
        etag,
        is_dir_without_s3_marker,
        write_generation,
        content_id,
        object_lineage,
        is_dirty,
        has_xattrs,
        has_gaps: false,
        is_in_job_dir,
        volume,
    }
}

impl FolderReader for Model {
    async fn list_entries(
        &self,
        _key: &str,
        dir: InodeId,
        after: &[u8],
        limit: usize,
    ) -> S3Result<EntriesAndNextCursor> {
        let mut rest = self.0[&dir.0].iter().filter(|(name, _)| name.as_bytes() > after);
        let page =
            rest.by_ref().take(limit.min(3)).map(|(name, attr)| (name.clone(), attr.clone()));
        let page: Vec<_> = page.collect();
        let next = rest.next().and(page.last()).map(|(name, _)| name.clone().into_bytes());
        Ok((page, next))
    }

    async fn dir_marker_attr(&self, dir: &Attr) -> S3Result<Option<Attr>> {
        Ok(Some(dir.clone()).filter(|dir| !dir.is_dir_without_s3_marker))
    }
}

/// A small xorshift generator. Failures print the seed.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % n as u64) as usize
    }

    /// A random name, of characters that sort before and after the slash.
    fn name(&mut self) -> String {
        (0..=self.below(3)).map(|_| ["a", "a", "-", "!", "0", "é"][self.below(6)]).collect()
    }
}

impl Model {
    /// Makes a folder, and adds its keys.
    fn grow(&mut self, random: &mut Random, key: &str, keys: &mut BTreeSet<String>) -> u64 {
        let inode = self.0.len() as u64;
        self.0.insert(inode, BTreeMap::new());
        let depth = key.matches('/').count();
        let names: BTreeSet<_> = (0..random.below(8)).map(|_| random.name()).collect();
        for (n, name) in names.into_iter().enumerate() {
            let is_folder = (depth < 2 && random.below(2) == 0) || (depth < 11 && n == 1);
            let entry = if is_folder {
                let key = format!("{key}{name}/");
                let below = self.grow(random, &key, keys);
                let has_marker = self.0[&below].is_empty() || random.below(2) == 0;
                keys.extend(has_marker.then_some(key));
                attr(below, FileKind::Directory, !has_marker)
            } else {
                keys.insert(format!("{key}{name}"));
                attr(0, FileKind::File, false)
            };
            self.0.entry(inode).or_default().insert(name, entry);
        }
        inode
    }
}

#[tokio::test]
async fn pages_joined_are_the_sorted_keys() {
    for seed in 1..=1_500u64 {
        let random = &mut Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let (mut model, mut keys) = (Model::default(), BTreeSet::new());
        let top = ["", "", "a/a-/"][random.below(3)];
        let root = attr(model.grow(random, top, &mut keys), FileKind::Directory, false);
        let prefix = match random.below(4) {
            0 => format!("{top}{}", random.name()),
            1 => format!("{top}a"),
            _ => top[..random.below(top.len() + 1)].to_owned(),
        };
        let delimiter = ["", "/", "/", "-", "a/", "/a"][random.below(6)];
        let start = keys.iter().nth(random.below(keys.len() * 2 + 1)).cloned().unwrap_or_default();
        let start = if random.below(3) == 0 { start + &random.name() } else { start };
        let max_keys = 1 + random.below(6);
        let query = |start_after| ListQuery { prefix: &prefix, delimiter, start_after, max_keys };
        let mut wanted: Vec<&str> = Vec::new();
        for key in keys.iter().filter(|key| key.starts_with(&prefix) && **key > start) {
            let end = key[prefix.len()..].find(delimiter).filter(|_| !delimiter.is_empty());
            wanted.push(&key[..end.map_or(key.len(), |at| prefix.len() + at + delimiter.len())]);
        }
        wanted.dedup();
        let (mut found, mut start_after) = (Vec::new(), start.clone().into_bytes());
        loop {
            let page = list_page(&model, top.to_owned(), root.clone(), true, query(start_after))
                .await
                .expect("a page");
            assert!(
                page.objects.is_sorted_by_key(|(key, _)| key) && page.common_prefixes.is_sorted()
            );
            let keys = page.objects.into_iter().map(|(key, _)| key);
            let entries: BTreeSet<_> = keys.chain(page.common_prefixes).collect();
            assert!(entries.len() == max_keys || page.truncated_after.is_none(), "seed {seed}");
            found.extend(entries);
            assert!(found.len() <= wanted.len(), "seed {seed}: {found:?}, not {wanted:?}");
            let Some(last) = page.truncated_after else { break };
            start_after = query(Vec::new()).next_start_after(&last);
        }
        assert_eq!(found, wanted, "seed {seed}: {prefix:?} {delimiter:?} after {start:?}");
    }
}
