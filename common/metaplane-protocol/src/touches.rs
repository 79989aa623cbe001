//! Describes in one place which names, inodes and handles each client operation touches
//! ([`OpEffects`]). Name validation, lookups in S3, lease recalls and client caches all use this
//! description. So a new operation that is described here is covered in all of them.

use crate::job::RESERVED_DIR_NAME;
use crate::op::{FileReplaceCondition, NewFileContentSource, Op, RENAME_EXCHANGE};
use ebb_dataplane_protocol::{HandleId, InodeId};

/// A name in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameInDir<'a> {
    /// The inode of the directory that contains the entry.
    pub dir: InodeId,
    /// The entry's name within the directory: one path component.
    pub name: &'a [u8],
}

fn name_in_dir(dir: InodeId, name: &[u8]) -> Option<NameInDir<'_>> {
    Some(NameInDir { dir, name })
}

/// Names, inodes and handles that an operation touches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpEffects<'a> {
    /// The name that the operation adds. If the name exists, a create opens its file and a rename
    /// replaces it.
    pub added_name: Option<NameInDir<'a>>,
    /// Whether the operation is an [`Op::Publish`] that may replace an existing file at
    /// `added_name`. Not set for a rename, although a rename can replace a file too.
    pub replaces_file: bool,
    /// The name that the operation removes.
    pub removed_name: Option<NameInDir<'a>>,
    /// Whether the operation is a rename that swaps its source and destination (RENAME_EXCHANGE).
    pub exchanges_names: bool,
    /// The inode in the operation's arguments.
    pub target_inode: Option<InodeId>,
    /// The handle in the operation's arguments, or the first handle of a list.
    pub target_handle: Option<HandleId>,
    /// Whether the operation may change attributes of `target_inode`.
    pub may_change_attrs: bool,
    /// Whether the leader must revalidate the operation's file against S3 first. That file is
    /// `target_inode` if set, and otherwise the existing file at `added_name`.
    pub needs_file_revalidation: bool,
    /// Whether the operation may make a file shorter.
    pub may_truncate: bool,
    /// Whether the operation makes the metadata grow. The leader refuses such an operation while
    /// its disk is nearly full. It still allows the operation if `added_name` exists already,
    /// because no new entry is then needed, unless the operation carries inline data.
    pub needs_metadata_space: bool,
    /// Whether the client may safely repeat the operation in a new session, if the session ends
    /// before the reply arrives. That is so if the operation's effect ends with the session, or if
    /// a repeat does no harm.
    pub is_repeatable_in_new_session: bool,
}

impl<'a> OpEffects<'a> {
    /// All names that the operation touches.
    pub fn affected_names(&self) -> impl Iterator<Item = NameInDir<'a>> + use<'a> {
        [self.removed_name, self.added_name].into_iter().flatten()
    }

    /// Returns the inodes whose attributes the operation may change: the directories in which it
    /// adds or removes a name, and its target inode if `may_change_attrs` is set.
    pub fn changed_inodes(&self) -> impl Iterator<Item = InodeId> + use<'a> {
        self.affected_names()
            .map(|place| place.dir)
            .chain(self.target_inode.filter(|_| self.may_change_attrs))
    }

    /// Returns the name whose inode may get deleted by the operation, if any: the name that the
    /// operation removes or replaces. For a rename that is the destination, and for an exchange
    /// there is none.
    pub fn unlinked_name(&self) -> Option<NameInDir<'a>> {
        let replaced =
            self.added_name.filter(|_| self.replaces_file || self.removed_name.is_some());
        replaced.or(self.removed_name).filter(|_| !self.exchanges_names)
    }

    /// Whether the operation moves a name.
    pub fn is_rename(&self) -> bool {
        self.removed_name.is_some() && self.added_name.is_some()
    }
}

impl Op {
    /// The names, inodes and handles that the operation touches.
    pub fn effects(&self) -> OpEffects<'_> {
        let none = OpEffects::default();
        match self {
            Self::Create { parent, name, exclusive, open, .. } => OpEffects {
                added_name: name_in_dir(*parent, name),
                needs_file_revalidation: !exclusive,
                may_truncate: open.truncate,
                needs_metadata_space: true,
                ..none
            },
            Self::Mkdir { parent, name, .. }
            | Self::MkdirWithoutMarker { parent, name, .. }
            | Self::Mknod { parent, name, .. } => OpEffects {
                added_name: name_in_dir(*parent, name),
                needs_metadata_space: true,
                ..none
            },
            Self::Link { inode, parent, name } => OpEffects {
                added_name: name_in_dir(*parent, name),
                target_inode: Some(*inode),
                may_change_attrs: true,
                needs_file_revalidation: true,
                needs_metadata_space: true,
                ..none
            },
            Self::Unlink { parent, name, .. }
            | Self::Rmdir { parent, name, .. }
            | Self::Delete { parent, name, .. } => {
                OpEffects { removed_name: name_in_dir(*parent, name), ..none }
            }
            Self::Rename { parent, name, new_parent, new_name, flags, .. } => OpEffects {
                removed_name: name_in_dir(*parent, name),
                added_name: name_in_dir(*new_parent, new_name),
                exchanges_names: flags & RENAME_EXCHANGE != 0,
                ..none
            },
            Self::Publish(p) => OpEffects {
                added_name: name_in_dir(p.parent_dir, &p.name),
                replaces_file: p.replace_condition != FileReplaceCondition::Nothing,
                target_inode: match &p.content_source {
                    NewFileContentSource::InlineData(_) => None,
                    NewFileContentSource::Reserved { commit, .. } => Some(commit.inode),
                },
                may_change_attrs: self.inline_data().is_none(),
                needs_metadata_space: true,
                ..none
            },
            // A batch of changes in delegated directories lists no names or inodes here. The leader
            // has already done its checks, and recalled other clients' leases, when it delegated
            // those directories.
            Self::Batch(_) | Self::Stage(_) => none,
            Self::Open { inode, open } => OpEffects {
                target_inode: Some(*inode),
                may_change_attrs: open.write || open.truncate,
                needs_file_revalidation: true,
                may_truncate: open.truncate,
                is_repeatable_in_new_session: !open.truncate,
                ..none
            },
            Self::Append { inode, handle } => OpEffects {
                target_inode: Some(*inode),
                target_handle: *handle,
                may_change_attrs: handle.is_none(),
                needs_file_revalidation: handle.is_none(),
                is_repeatable_in_new_session: true,
                ..none
            },
            Self::SetAttr { inode, set } => OpEffects {
                target_inode: Some(*inode),
                may_change_attrs: true,
                may_truncate: set.size.is_some(),
                ..none
            },
            Self::Extend { inode, .. } => {
                OpEffects { target_inode: Some(*inode), may_change_attrs: true, ..none }
            }
            Self::SetXattr { inode, value, .. } => OpEffects {
                target_inode: Some(*inode),
                may_change_attrs: true,
                needs_metadata_space: value.is_some(),
                ..none
            },
            Self::Commit(commit) => {
                OpEffects { target_inode: Some(commit.inode), may_change_attrs: true, ..none }
            }
            Self::Regrant { handle, .. } => OpEffects {
                target_handle: Some(*handle),
                is_repeatable_in_new_session: true,
                ..none
            },
            Self::Release { handles } => OpEffects {
                target_handle: handles.first().copied(),
                is_repeatable_in_new_session: true,
                ..none
            },
            Self::Lock { inode, .. } | Self::ReleaseLocks { inode, .. } => {
                OpEffects { target_inode: Some(*inode), is_repeatable_in_new_session: true, ..none }
            }
            Self::CreateTmpfile { .. } => {
                OpEffects { needs_metadata_space: true, is_repeatable_in_new_session: true, ..none }
            }
            Self::Cancel { .. } => OpEffects { is_repeatable_in_new_session: true, ..none },
            // With `hold_ms` 0, the job's temporary directory ends with the session that created
            // it. So a first attempt in an expired session has left nothing behind, and the
            // operation is safe to repeat.
            Self::BeginJob { hold_ms, .. } => OpEffects {
                added_name: name_in_dir(InodeId::ROOT, RESERVED_DIR_NAME),
                needs_metadata_space: true,
                is_repeatable_in_new_session: *hold_ms == 0,
                ..none
            },
            Self::HoldJob { .. } | Self::EndJob { .. } => {
                OpEffects { is_repeatable_in_new_session: true, ..none }
            }
        }
    }
}
