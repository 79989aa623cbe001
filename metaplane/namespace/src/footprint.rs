//! Maps records of the key-value store to inodes, so that the leader knows which cached inodes to
//! recall from clients when a command changes a record (docs/change/PROTOCOL.md, R52).

use crate::state::inode::Inode;
use crate::state::tables::{CACHED_REPLY_TABLE, DIR_ENTRY_TABLE, INODE_TABLE, u64_at};
use ebb_dataplane_protocol::{ContentId, Generation, InodeId, codec};
use ebb_metaplane_protocol::Attr;
use std::hash::{DefaultHasher, Hasher};

/// Returns the inode that a record of the key-value store belongs to: an inode's record belongs to
/// that inode, and a directory entry to its directory. Returns `None` for other records, except for
/// remembered replies.
///
/// The leader delays a command's reply until other clients have dropped the changed inodes from
/// their caches. A retry of the command must not get that reply any earlier. So the record that
/// stores the reply for retries also counts as a changed inode, with a made-up id that no real
/// inode has.
pub fn inode_of_record_key(key: &[u8]) -> Option<InodeId> {
    match *key.first()? {
        INODE_TABLE | DIR_ENTRY_TABLE => u64_at(key, 1).ok().map(InodeId),
        CACHED_REPLY_TABLE => {
            let mut hasher = DefaultHasher::new();
            hasher.write(key);
            Some(InodeId(hasher.finish() | 1 << 63))
        }
        _ => None,
    }
}

/// Whether a change of a record is invisible to clients, so that their cached copies needn't be
/// recalled. An inode's change is invisible if its attributes and its delegation holder stay the
/// same.
///
/// The attributes that only show the progress of a flush (`is_dirty`, `content_id`,
/// `write_generation`) are ignored. Clients may see outdated values of these.
pub fn is_change_invisible_to_clients(key: &[u8], before: &[u8], after: &[u8]) -> bool {
    if before == after {
        return true;
    }
    if key.first() == Some(&DIR_ENTRY_TABLE) {
        // Compare only the first 8 bytes of a directory entry, which are the inode id that clients
        // see. A hard link's entry has a second id after these, which only the metadata server
        // uses.
        return before.get(..8) == after.get(..8);
    } else if key.first() != Some(&INODE_TABLE) {
        return false;
    }
    let (Ok(before), Ok(after)) = (codec::decode::<Inode>(before), codec::decode::<Inode>(after))
    else {
        return false;
    };
    let holder = |n: &Inode| n.dir.as_ref().and_then(|d| d.delegation_holder_and_epoch);
    let shown = |n: &Inode| {
        let (is_dirty, content_id, write_generation) = (false, ContentId(0), Generation(0));
        Attr { is_dirty, content_id, write_generation, ..n.attr() }
    };
    shown(&before) == shown(&after) && holder(&before) == holder(&after)
}

/// Whether a record is the inode of a directory.
pub fn is_directory_inode_record(key: &[u8], value: &[u8]) -> bool {
    key.first() == Some(&INODE_TABLE) && codec::decode::<Inode>(value).is_ok_and(|n| n.is_dir())
}
