//! Finds the target of a symbolic link for `ebb warm`. Each step stays in the link's volume,
//! because the caller's right was checked only there.

use crate::base::ShardContext;
use crate::clients::NO_SESSION;
use crate::clients::lookups::Lookups;
use ebb_dataplane_protocol::InodeId;
use ebb_metaplane_protocol::{Attr, FileKind, FsError, FsResult};

/// Maximum number of links that are followed for one link, as in Linux.
const LINKS_PER_TARGET_MAX: usize = 40;

fn skipped(why: &str) -> FsError {
    FsError::Invalid(why.into())
}

/// Returns the directories above `inode` in its volume, the lowest first.
pub(super) fn dirs_above(context: &ShardContext, inode: InodeId) -> FsResult<Vec<InodeId>> {
    let places = context.read_state(|r| r.places_within_volume(inode, usize::MAX))?;
    Ok(places.into_iter().map(|(dir, _)| dir).collect())
}

/// Returns the attributes of the file or directory to which `link` leads.
pub(super) async fn follow_link(
    context: &ShardContext,
    lookups: &Lookups,
    link: InodeId,
) -> FsResult<Attr> {
    let outside = || skipped("it leads out of its volume");
    let parent_of = async |inode| {
        lookups.getattr(*dirs_above(context, inode)?.first().ok_or_else(outside)?).await
    };
    let mut at = lookups.getattr(link).await?;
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
            at = parent_of(at.inode).await?;
        }
        at = match names.pop().as_deref() {
            None => return Ok(at),
            Some(_) if at.kind != FileKind::Directory => return Err(FsError::NotDirectory),
            Some(b"" | b".") => continue,
            Some(b"..") => parent_of(at.inode).await?,
            Some(name) => {
                Box::pin(lookups.resolve_path(NO_SESSION, at.inode, &[name.to_vec()])).await?
            }
        };
        if at.volume != volume {
            return Err(outside());
        }
    }
}
