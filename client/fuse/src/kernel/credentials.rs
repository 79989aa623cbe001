//! Decides whether a file's mode lets a caller open it, where the kernel doesn't (`create.rs`).
//!
//! A request has only the caller's user and group. Its other groups and its capabilities come from
//! /proc. If the mount can't see the thread, as in a pod, it allows only what any caller may do.

use crate::kernel::processes::{is_kernel_worker, read_text, read_thread_file};
use ebb_client::FileOwner;
use ebb_metaplane_protocol::mount_user::MountUser;

/// The capability to ignore modes, as a bit of `CapEff` (`linux/capability.h`).
const CAP_DAC_OVERRIDE: u64 = 1 << 1;
/// The capability to act as the owner of any file.
const CAP_FOWNER: u64 = 1 << 3;

/// Who makes a call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Credentials {
    ids: FileOwner,
    /// The supplementary groups, if they are known.
    groups: Option<Vec<u32>>,
    /// `CapEff`, or 0 if it is not known to count for each file.
    capabilities: u64,
}

impl Credentials {
    /// Only what a request says.
    pub(crate) fn of_request(ids: FileOwner) -> Self {
        Self { ids, groups: None, capabilities: 0 }
    }

    /// The credentials of `thread`, which waits for the reply to a request with these `ids`.
    /// `None`: /proc doesn't show the ones with which it has made the call.
    pub(crate) fn of_thread(thread: u32, ids: FileOwner) -> Option<Self> {
        let has_all_ids = |map: Option<String>| {
            map.is_some_and(|map| map.split_whitespace().eq(["0", "0", "4294967295"]))
        };
        // A worker borrows the credentials of each call. And /proc shows each group that the
        // mount's user namespace lacks as 65534, which may be a real group, too.
        if is_kernel_worker(thread)? || !has_all_ids(read_text("/proc/self/gid_map")) {
            return None;
        }
        let mut credentials = Self::parse(&read_thread_file(thread, "status")?, ids)?;
        // A capability counts only for files whose ids exist in the thread's user namespace.
        if !["uid_map", "gid_map"].into_iter().all(|m| has_all_ids(read_thread_file(thread, m))) {
            credentials.capabilities = 0;
        }
        Some(credentials)
    }

    /// Parses proc_pid_status(5). Returns `None` if the thread's own ids for files aren't `ids`.
    /// It then acts for somebody else, as in overlayfs.
    fn parse(status: &str, ids: FileOwner) -> Option<Self> {
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let numbers = |name| -> Option<Vec<u32>> {
            field(name)?.split_whitespace().map(|number| number.parse().ok()).collect()
        };
        let own = FileOwner { uid: *numbers("Uid:")?.get(3)?, gid: *numbers("Gid:")?.get(3)? };
        let capabilities = u64::from_str_radix(field("CapEff:")?.trim(), 16).ok()?;
        (own == ids).then_some(Self { ids, groups: Some(numbers("Groups:")?), capabilities })
    }

    /// Whether a file with this `mode` and `owner` can certainly be opened with `flags`.
    pub(crate) fn may_open(&self, mode: u32, owner: FileOwner, flags: i32) -> bool {
        let reads = flags & libc::O_ACCMODE != libc::O_WRONLY;
        let writes = flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY;
        let wanted = if reads { libc::S_IROTH } else { 0 } | if writes { libc::S_IWOTH } else { 0 };
        self.to_user().is_granted(wanted, mode, owner.uid, owner.gid)
    }

    /// The same credentials, as the leader takes them. The caller sets the mount's root.
    pub(crate) fn to_user(&self) -> MountUser {
        MountUser {
            uid: self.ids.uid,
            gid: self.ids.gid,
            groups: self.groups.clone(),
            ignores_modes: self.capabilities & CAP_DAC_OVERRIDE != 0,
            ..MountUser::default()
        }
    }

    /// Whether the sticky bit certainly doesn't bind the caller.
    pub(crate) fn overrides_owners(&self) -> bool {
        self.capabilities & CAP_FOWNER != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use libc::{O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

    const OWNER: FileOwner = FileOwner { uid: 1, gid: 1 };
    const OTHER: FileOwner = FileOwner { uid: 2, gid: 3 };

    fn status(groups: &str, capabilities: &str) -> String {
        format!("Uid:\t0\t0\t0\t2\nGid:\t0\t0\t0\t3\nGroups:\t{groups} \nCapEff:\t{capabilities}\n")
    }

    #[test]
    fn a_mode_allows_an_open_only_if_that_is_certain() {
        let parse = |groups, bits| Credentials::parse(&status(groups, bits), OTHER).expect("parse");
        let (member, non_member, root) = (parse("7 1", "0"), parse("", "fd"), parse("", "02"));
        let [owner, in_group, unknown] =
            [OWNER, FileOwner { gid: 1, ..OTHER }, OTHER].map(Credentials::of_request);
        for (mode, caller, flags, is_allowed) in [
            (0o600, &owner, O_RDWR | O_TRUNC, true),
            (0o466, &owner, O_WRONLY, false),
            (0o444, &owner, O_RDONLY | O_TRUNC, false),
            (0o200, &owner, O_WRONLY, true),
            (0o200, &owner, O_RDWR, false),
            (0o660, &in_group, O_RDWR, true),
            (0o606, &in_group, O_RDONLY, false),
            (0o660, &member, O_RDWR, true),
            (0o606, &member, O_RDONLY, false),
            (0o660, &non_member, O_RDONLY, false),
            (0o606, &non_member, O_RDWR, true),
            (0o660, &unknown, O_RDONLY, false),
            (0o606, &unknown, O_RDONLY, false),
            (0o644, &unknown, O_RDONLY, true),
            (0o000, &root, O_RDWR, true),
        ] {
            let is_open = caller.may_open(mode, OWNER, flags);
            assert_eq!(is_open, is_allowed, "mode {mode:o}, flags {flags:o}, {caller:?}");
        }
    }

    #[test]
    fn a_thread_that_acts_for_another_user_lends_it_no_rights() {
        assert_eq!(Credentials::parse(&status("1", "02"), OWNER), None);
    }
}
