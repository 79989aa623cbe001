//! Finds the target of a symbolic link for `ebb warm`. Each step stays in the link's volume,
//! because the caller's right was checked only there. For the user of a mount, it also stays in the
//! mount, and in directories that this user may search.

use crate::base::ShardContext;
use crate::clients::NO_SESSION;
use crate::clients::lookups::Lookups;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::mount_user::{MAY_SEARCH, MountUser};
use ebb_metaplane_protocol::{FileKind, FsError, FsResult};

/// Maximum number of links that are followed for one link, as in Linux.
const LINKS_PER_TARGET_MAX: usize = 40;

/// A file or a link as a walk has found it.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) inode: InodeId,
    /// Its directory and name. A link with several names has another target in each directory.
    /// `None` for the top of the run.
    pub(super) place: Option<(InodeId, Vec<u8>)>,
}

impl Found {
    /// Returns the path for a message. Another name of the same file may be one that the run's
    /// user may not see.
    pub(super) fn path_text(&self, context: &ShardContext, has_user: bool) -> String {
        match &self.place {
            Some((dir, name)) => {
                format!("{}/{}", context.path_text(*dir), String::from_utf8_lossy(name))
            }
            None if has_user => "the given path".into(),
            None => context.path_text(self.inode),
        }
    }
}

fn skipped(why: &str) -> FsError {
    FsError::Invalid(why.into())
}

/// Returns the directories above `inode` in its volume, the lowest first.
pub(super) fn dirs_above(context: &ShardContext, inode: InodeId) -> FsResult<Vec<InodeId>> {
    let places = context.read_state(|r| r.places_within_volume(inode, usize::MAX))?;
    Ok(places.into_iter().map(|(dir, _)| dir).collect())
}

/// Returns the file or directory to which `link` leads.
pub(super) async fn follow_link(
    context: &ShardContext,
    lookups: &Lookups,
    link: &Found,
    user: Option<&MountUser>,
) -> FsResult<Found> {
    let outside = || skipped("it leads out of its volume");
    let parent_of = async |inode| {
        lookups.getattr(*dirs_above(context, inode)?.first().ok_or_else(outside)?).await
    };
    let (mut at, mut place) = (lookups.getattr(link.inode).await?, link.place.clone());
    // The names that are still to be looked up, the next one last.
    let (volume, mut names, mut link_count) = (at.volume, Vec::new(), 0);
    loop {
        if at.kind == FileKind::Symlink {
            let target = context.read_state(|r| r.symlink_target(at.inode))?;
            link_count += 1;
            if target.starts_with(b"/") {
                return Err(skipped("its target is an absolute path"));
            } else if link_count > LINKS_PER_TARGET_MAX {
                return Err(skipped("it leads through too many links"));
            }
            names.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
            at = match place.take() {
                Some((dir, _)) => lookups.getattr(dir).await?,
                None => parent_of(at.inode).await?,
            };
        }
        at = match names.pop().as_deref() {
            None => return Ok(Found { inode: at.inode, place }),
            Some(_) if at.kind != FileKind::Directory => return Err(FsError::NotDirectory),
            Some(_) if user.is_some_and(|user| !user.may(MAY_SEARCH, &at)) => {
                return Err(skipped("permission denied"));
            }
            Some(b"" | b".") => continue,
            Some(b"..") if user.is_some_and(|user| user.mount_root == at.inode) => {
                return Err(skipped("it leads out of the mount"));
            }
            Some(b"..") => {
                place = None;
                parent_of(at.inode).await?
            }
            Some(name) => {
                place = Some((at.inode, name.to_vec()));
                Box::pin(lookups.resolve_path(NO_SESSION, at.inode, &[name.to_vec()])).await?
            }
        };
        if at.volume != volume {
            return Err(outside());
        }
    }
}
