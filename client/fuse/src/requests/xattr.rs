//! Extended attributes. The kernel checks the right to read and change them: `user.` by the file's
//! permissions, `trusted.` and `security.` by capabilities. Only one rule is checked here: users
//! other than root don't see names in `trusted.`.

use crate::kernel::ReplyBody;
use crate::kernel::connection::Reply;
use crate::requests::commands::{LOCATION_XATTR, call_of_xattr};
use crate::requests::state::MountState;
use crate::requests::stats::{self};
use ebb_client::{
    FileOwner, HEADERS_XATTR, InodeId, OBJECT_SETTINGS_XATTR, Result, SetXattrCondition,
};
use std::path::Path;
use std::sync::Arc;

/// The attribute with a file's SELinux label. A kernel with SELinux answers for it by itself.
const SELINUX_LABEL_XATTR: &[u8] = b"security.selinux";

/// Reading this attribute fetches a file into the local cache. Its value is empty, or says why that
/// has failed. It is in `user.`, so that the kernel checks the right to read the file.
const WARM_XATTR: &str = "user.ebb.warm";

/// Has the mount of the regular file `path` fetch it into its local cache, and waits for that.
pub fn warm_file(path: &Path) -> std::io::Result<()> {
    let mut why = vec![0; stats::XATTR_BYTES_MAX];
    match rustix::fs::getxattr(path, WARM_XATTR, &mut why[..]) {
        Ok(0) => Ok(()),
        Ok(length) => Err(std::io::Error::other(String::from_utf8_lossy(&why[..length]))),
        Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => {
            Err(std::io::Error::other(
                "it is in no mount of this release of Ebbtide: see `ebb mount --upgrade`",
            ))
        }
        Err(e) => Err(e.into()),
    }
}

/// Converts the flags of setxattr(2).
fn xattr_mode_of_flags(flags: i32) -> Option<SetXattrCondition> {
    match flags {
        0 => Some(SetXattrCondition::Any),
        libc::XATTR_CREATE => Some(SetXattrCondition::Create),
        libc::XATTR_REPLACE => Some(SetXattrCondition::Replace),
        _ => None,
    }
}

/// Replies to getxattr or listxattr: with `bytes`, or only with their length if the caller's buffer
/// `size` is 0. ERANGE if they don't fit.
pub(crate) fn reply_with_value_or_size(
    what: &str,
    bytes: Result<Vec<u8>>,
    size: u32,
    reply: Reply,
) {
    match bytes {
        Ok(bytes) if size == 0 => {
            reply.try_send_ok(&ReplyBody::from_byte_count(bytes.len() as u32));
        }
        Ok(bytes) if bytes.len() > size as usize => reply.send_errno(libc::ERANGE),
        bytes => reply.send_result(what, bytes),
    }
}

impl MountState {
    pub(crate) fn set_xattr(
        self: &Arc<Self>,
        inode: InodeId,
        name: &[u8],
        value: &[u8],
        flags: i32,
        reply: Reply,
    ) {
        let Some(how) = xattr_mode_of_flags(flags) else { return reply.send_errno(libc::EINVAL) };
        let (name, value) = (name.to_vec(), value.to_vec());
        self.start_request(reply, async move |s, reply| {
            let changed = s.fs.set_xattr(inode, &name, &value, how).await;
            match changed {
                Err(e) if s.removed_dir_attr(inode, &e).await.is_some() => {
                    reply.send_errno(libc::ENOENT)
                }
                changed => reply.send_empty_result("setxattr", changed.map(drop)),
            }
        });
    }

    pub(crate) fn remove_xattr(self: &Arc<Self>, inode: InodeId, name: &[u8], reply: Reply) {
        let name = name.to_vec();
        self.start_request(reply, async move |s, reply| {
            let changed = s.fs.remove_xattr(inode, &name).await;
            match changed {
                Err(e) if s.removed_dir_attr(inode, &e).await.is_some() => {
                    reply.send_errno(libc::ENOENT)
                }
                changed => reply.send_empty_result("removexattr", changed.map(drop)),
            }
        });
    }

    /// The value of `name`, if that is one of the mount's own attributes and needs no request.
    fn own_xattr_in_memory(&self, inode: InodeId, name: &[u8]) -> Option<Vec<u8>> {
        Some(match str::from_utf8(name).ok()? {
            stats::STATS_XATTR => {
                serde_json::to_vec(&self.request_meter.mount_stats(&self.fs)).unwrap_or_default()
            }
            stats::IS_DELEGATED_XATTR => {
                vec![if self.fs.is_delegated(inode) { b'1' } else { b'0' }]
            }
            LOCATION_XATTR => self.location_json(inode),
            _ => return None,
        })
    }

    pub(crate) fn get_xattr(
        self: &Arc<Self>,
        inode: InodeId,
        name: &[u8],
        caller: (FileOwner, u32),
        size: u32,
        reply: Reply,
    ) {
        if let Some(value) = self.own_xattr_in_memory(inode, name) {
            return reply_with_value_or_size("getxattr", Ok(value), size, reply);
        } else if name == stats::PREFETCH_XATTR.as_bytes() {
            return self.spawn_background_task(async move |s| {
                let totals = stats::fetch_prefetch_totals(&s.fs).await;
                match totals {
                    Some(text) => reply_with_value_or_size("getxattr", Ok(text), size, reply),
                    None => reply.send_errno(libc::ENODATA),
                }
            });
        } else if let Some(call) = call_of_xattr(name) {
            return self.answer_subtree_call(inode, call, caller, size, reply);
        } else if name == WARM_XATTR.as_bytes() {
            return self.start_request(reply, async move |s, reply| {
                let why = match s.fs.warm_file(inode).await {
                    Ok(()) => Ok(Vec::new()),
                    // After ESTALE, the kernel looks the path up again.
                    Err(e) if [libc::EINTR, libc::ESTALE].contains(&e.errno()) => Err(e),
                    Err(e) => Ok(e.to_string().into_bytes()),
                };
                reply_with_value_or_size("getxattr", why, size, reply);
            });
        }
        let name = name.to_vec();
        self.start_request(reply, async move |s, reply| {
            match s.fs.xattr(inode, &name).await {
                Err(e) if s.removed_dir_attr(inode, &e).await.is_some() => {
                    reply.send_errno(libc::ENODATA)
                }
                // `ls -l` asks for the label of each file, and the kernel caches no answer. After
                // EOPNOTSUPP, which NFS without labels returns too, `ls` stops asking.
                Err(e) if name == SELINUX_LABEL_XATTR && e.errno() == libc::ENODATA => {
                    reply.send_errno(libc::EOPNOTSUPP)
                }
                value => reply_with_value_or_size("getxattr", value, size, reply),
            }
        });
    }

    pub(crate) fn list_xattrs(
        self: &Arc<Self>,
        inode: InodeId,
        is_root: bool,
        size: u32,
        reply: Reply,
    ) {
        self.start_request(reply, async move |s, reply| {
            let names = s.fs.xattrs(inode).await.map(|xattrs| {
                // The attribute with an S3 object's HTTP headers is not listed, so that `cp -a`
                // doesn't copy it.
                let shown = |name: &[u8]| {
                    ![HEADERS_XATTR, OBJECT_SETTINGS_XATTR].contains(&name)
                        && (is_root || !name.starts_with(b"trusted."))
                };
                let names = xattrs.into_iter().map(|(name, _)| name).filter(|name| shown(name));
                names.flat_map(|name| [name, vec![0]].concat()).collect()
            });
            match names {
                Err(e) if s.removed_dir_attr(inode, &e).await.is_some() => {
                    reply_with_value_or_size("listxattr", Ok(Vec::new()), size, reply)
                }
                names => reply_with_value_or_size("listxattr", names, size, reply),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_and_replace_exclude_each_other() {
        assert_eq!(xattr_mode_of_flags(0), Some(SetXattrCondition::Any));
        assert_eq!(xattr_mode_of_flags(libc::XATTR_CREATE), Some(SetXattrCondition::Create));
        assert_eq!(xattr_mode_of_flags(libc::XATTR_CREATE | libc::XATTR_REPLACE), None);
    }
}
