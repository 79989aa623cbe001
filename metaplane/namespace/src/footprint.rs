//! The inodes that a record of the store is about, so that the leader can recall cached data when
//! commands are applied (docs/change/PROTOCOL.md, R52).

use crate::state::inode::Inode;
use crate::state::tables::{DIR_ENTRY_TABLE, INODE_TABLE, REPLY_TABLE, u64_at};
use ebb_dataplane_protocol::{ContentId, Generation, InodeId, codec};
use ebb_metaplane_protocol::Attr;
use std::hash::{DefaultHasher, Hasher};

/// The inode that a record is about: the inode itself, or the directory of an entry. A remembered
/// reply is about its command's changes, and gets a number that no inode has (they count up from
/// 1).
pub fn inode_of(key: &[u8]) -> Option<InodeId> {
    match *key.first()? {
        INODE_TABLE | DIR_ENTRY_TABLE => u64_at(key, 1).ok().map(InodeId),
        REPLY_TABLE => {
            let mut hasher = DefaultHasher::new();
            hasher.write(key);
            Some(InodeId(hasher.finish() | 1 << 63))
        }
        _ => None,
    }
}

/// Whether two versions of a record are the same to clients: they have the same attributes, and the
/// same holder of a delegation. The progress of a flush (dirty or not, content id) doesn't count:
/// clients see it as it was when they asked.
pub fn is_shown_alike(key: &[u8], before: &[u8], after: &[u8]) -> bool {
    if before == after {
        return true;
    }
    if key.first() == Some(&DIR_ENTRY_TABLE) {
        // An entry begins with the inode that clients see. A further name has its own after that.
        return before.get(..8) == after.get(..8);
    } else if key.first() != Some(&INODE_TABLE) {
        return false;
    }
    let (Ok(before), Ok(after)) = (codec::decode::<Inode>(before), codec::decode::<Inode>(after))
    else {
        return false;
    };
    let holder = |n: &Inode| n.dir.as_ref().and_then(|d| d.delegation);
    let shown = |n: &Inode| {
        let (dirty, content, generation) = (false, ContentId(0), Generation(0));
        Attr { dirty, content, generation, ..n.attr() }
    };
    shown(&before) == shown(&after) && holder(&before) == holder(&after)
}

/// Whether a record is the inode of a directory.
pub fn is_directory(key: &[u8], value: &[u8]) -> bool {
    key.first() == Some(&INODE_TABLE) && codec::decode::<Inode>(value).is_ok_and(|n| n.is_dir())
}
