//! Extended attributes. The kernel checks the right to read and change them: `user.` by the file's
//! permissions, `trusted.` and `security.` by capabilities. Only one rule is checked here: users
//! other than root don't see names in `trusted.`.

use crate::answer::empty;
use crate::convert::errno;
use crate::shim::Shim;
use crate::stats::{self, Call};
use ebb_client::HEADERS;
use ebb_client::{InodeId, Result, XattrMode};
use fuser::{Errno, ReplyEmpty, ReplyXattr};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Converts the flags of setxattr(2).
fn mode(flags: i32) -> Option<XattrMode> {
    match flags {
        0 => Some(XattrMode::Any),
        libc::XATTR_CREATE => Some(XattrMode::Create),
        libc::XATTR_REPLACE => Some(XattrMode::Replace),
        _ => None,
    }
}

/// Replies with the bytes, or with their number if `size` is 0.
fn answer(what: &str, bytes: Result<Vec<u8>>, size: u32, reply: ReplyXattr) {
    match bytes {
        Ok(bytes) if size == 0 => reply.size(bytes.len() as u32),
        Ok(bytes) if bytes.len() > size as usize => reply.error(Errno::ERANGE),
        Ok(bytes) => reply.data(&bytes),
        Err(e) => reply.error(errno(what, &e)),
    }
}

impl Shim {
    pub(crate) fn set_xattr(
        &self,
        inode: InodeId,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        reply: ReplyEmpty,
    ) {
        let Some(how) = mode(flags) else { return reply.error(Errno::EINVAL) };
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        self.start(Call::Setxattr, async move |s| {
            let changed = s.fs.set_xattr(inode, &name, &value, how).await;
            match changed {
                Err(e) if s.is_removed(inode, &e) => reply.error(Errno::ENOENT),
                changed => empty("setxattr", changed.map(drop), reply),
            }
        });
    }

    pub(crate) fn remove_xattr(&self, inode: InodeId, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.start(Call::Removexattr, async move |s| {
            let changed = s.fs.remove_xattr(inode, &name).await;
            match changed {
                Err(e) if s.is_removed(inode, &e) => reply.error(Errno::ENOENT),
                changed => empty("removexattr", changed.map(drop), reply),
            }
        });
    }

    pub(crate) fn get_xattr(&self, inode: InodeId, name: &OsStr, size: u32, reply: ReplyXattr) {
        if name == stats::XATTR {
            let text = serde_json::to_vec(&self.shared.meter.stats(&self.shared.fs));
            return answer("getxattr", Ok(text.unwrap_or_default()), size, reply);
        }
        let name = name.as_bytes().to_vec();
        self.start(Call::Getxattr, async move |s| match s.fs.xattr(inode, &name).await {
            Err(e) if s.is_removed(inode, &e) => reply.error(Errno::ENODATA),
            value => answer("getxattr", value, size, reply),
        });
    }

    pub(crate) fn list_xattrs(&self, inode: InodeId, is_root: bool, size: u32, reply: ReplyXattr) {
        self.start(Call::Listxattr, async move |s| {
            let names = s.fs.xattrs(inode).await.map(|xattrs| {
                // The headers of an object are no attribute that `cp -a` should copy.
                let shown =
                    |name: &[u8]| name != HEADERS && (is_root || !name.starts_with(b"trusted."));
                let names = xattrs.into_iter().map(|(name, _)| name).filter(|name| shown(name));
                names.flat_map(|name| [name, vec![0]].concat()).collect()
            });
            match names {
                Err(e) if s.is_removed(inode, &e) => {
                    answer("listxattr", Ok(Vec::new()), size, reply)
                }
                names => answer("listxattr", names, size, reply),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wish_at_a_time() {
        assert_eq!(mode(0), Some(XattrMode::Any));
        assert_eq!(mode(libc::XATTR_CREATE), Some(XattrMode::Create));
        assert_eq!(mode(libc::XATTR_CREATE | libc::XATTR_REPLACE), None);
    }
}
