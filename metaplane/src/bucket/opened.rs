//! The leader's memory of which files were opened lately, so that their inodes aren't evicted
//! (PROTOCOL R198). Data nodes and clients cache a file's bytes under its inode number, so a file
//! that returns with a new number is cold.
//!
//! Files that are opened together mostly have neighbouring inode numbers. So the set keeps one bit
//! for each file, and one time of last use for each 64 numbers.

use ebb_dataplane_protocol::InodeId;
use ebb_dataplane_protocol::hash::HashMap;

/// Maximum number of 64-bit words in an [`OpenedFiles`] set. A word takes about 40 bytes.
const OPENED_FILE_WORDS_MAX: usize = 1 << 20;

/// A set of files that drops the least recently opened ones when it is full.
#[derive(Debug, Default)]
pub(super) struct OpenedFiles {
    /// For each 64 inode numbers: a bit for each opened file, and `open_count` at the last open.
    words: HashMap<u64, (u64, u64)>,
    file_count: u64,
    open_count: u64,
}

fn word_and_bit(inode: InodeId) -> (u64, u64) {
    (inode.0 / 64, 1 << (inode.0 % 64))
}

impl OpenedFiles {
    pub(super) fn contains(&self, inode: InodeId) -> bool {
        let (word, bit) = word_and_bit(inode);
        self.words.get(&word).is_some_and(|(bits, _)| bits & bit != 0)
    }

    /// Records an open. If the set then has more than `files_max` files, drops its oldest eighth.
    pub(super) fn insert(&mut self, inode: InodeId, files_max: u64) {
        let (word, bit) = word_and_bit(inode);
        self.open_count += 1;
        let (bits, opened_at) = self.words.entry(word).or_default();
        self.file_count += u64::from(*bits & bit == 0);
        (*bits, *opened_at) = (*bits | bit, self.open_count);
        if self.file_count > files_max || self.words.len() > OPENED_FILE_WORDS_MAX {
            let mut times = Vec::from_iter(self.words.values().map(|(_, at)| *at));
            let newest_dropped = *times.select_nth_unstable(self.words.len() / 8).1;
            self.words.retain(|_, (_, at)| *at > newest_dropped);
            self.file_count =
                self.words.values().map(|(bits, _)| u64::from(bits.count_ones())).sum();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_set_that_fits_stays_whole() {
        let mut opened = OpenedFiles::default();
        let files = || (0..10_000).map(|i| InodeId(i * 7_919 % 10_000));
        files().chain(files()).for_each(|file| opened.insert(file, 10_000));
        assert!(files().all(|file| opened.contains(file)) && !opened.contains(InodeId(10_000)));
    }

    #[test]
    fn a_full_set_drops_the_least_recently_opened_files() {
        let (mut opened, hot) = (OpenedFiles::default(), InodeId(3));
        for i in 1_000..100_000 {
            opened.insert(hot, 5_000);
            opened.insert(InodeId(i), 5_000);
            assert!(opened.file_count <= 5_000 && opened.contains(hot));
        }
        assert!((96_000..100_000).all(|i| opened.contains(InodeId(i))));
        assert!((1_000..95_000).all(|i| !opened.contains(InodeId(i))));
    }
}
