//! The generic options of mount(8), such as `noexec`. `ebb mount` and the CSI driver take them.

use crate::config::DEFAULT_MOUNT_FLAGS;
use crate::supervisor::mount::MS_NOSYMFOLLOW;
use ebb_client::ChangeMode;
use nix::mount::MsFlags;

const NO_FLAGS: MsFlags = MsFlags::empty();
const ATIME_FLAGS: MsFlags =
    MsFlags::MS_NOATIME.union(MsFlags::MS_RELATIME).union(MsFlags::MS_STRICTATIME);

/// The generic options of mount(8) that are flags of mount(2). Each has the flags that it clears,
/// and those that it then sets.
const FLAG_OPTIONS: [(&str, MsFlags, MsFlags); 19] = [
    ("noexec", NO_FLAGS, MsFlags::MS_NOEXEC),
    ("exec", MsFlags::MS_NOEXEC, NO_FLAGS),
    // mount(8) decides who may mount. It defines these two to imply `noexec`.
    ("user", NO_FLAGS, MsFlags::MS_NOEXEC),
    ("users", NO_FLAGS, MsFlags::MS_NOEXEC),
    ("sync", NO_FLAGS, MsFlags::MS_SYNCHRONOUS),
    ("async", MsFlags::MS_SYNCHRONOUS, NO_FLAGS),
    ("dirsync", NO_FLAGS, MsFlags::MS_DIRSYNC),
    ("nosymfollow", NO_FLAGS, MS_NOSYMFOLLOW),
    ("symfollow", MS_NOSYMFOLLOW, NO_FLAGS),
    // As on NFS, the rest only shows in the mount table.
    ("noatime", ATIME_FLAGS, MsFlags::MS_NOATIME),
    ("atime", MsFlags::MS_NOATIME, NO_FLAGS),
    ("relatime", ATIME_FLAGS, MsFlags::MS_RELATIME),
    ("norelatime", MsFlags::MS_RELATIME, NO_FLAGS),
    ("strictatime", ATIME_FLAGS, MsFlags::MS_STRICTATIME),
    ("nostrictatime", MsFlags::MS_STRICTATIME, NO_FLAGS),
    ("nodiratime", NO_FLAGS, MsFlags::MS_NODIRATIME),
    ("diratime", MsFlags::MS_NODIRATIME, NO_FLAGS),
    ("lazytime", NO_FLAGS, MsFlags::MS_LAZYTIME),
    ("nolazytime", MsFlags::MS_LAZYTIME, NO_FLAGS),
];

/// The generic options that ask for something that a mount never does, with the reasons. They only
/// get a warning, because a refusal could stop a machine's boot.
const OPTIONS_WITH_WARNINGS: [(&str, &str); 4] = [
    ("suid", "a mount is always nosuid"),
    ("dev", "a mount is always nodev"),
    ("strictatime", "reads change no access time"),
    ("mand", "locks are advisory"),
];

/// The generic options that are meant for mount(8), systemd or the kernel's log, or that ask for
/// what each mount does anyway.
const IGNORED_OPTIONS: &str = "defaults auto noauto _netdev nofail nouser nousers owner noowner \
    group nogroup silent loud iversion noiversion nomand nosuid nodev seclabel";
/// Likewise for options with a value. `user=NAME` records who has mounted.
const IGNORED_PREFIXES: [&str; 6] = ["x-", "X-", "comment=", "user=", "helper=", "uhelper="];
const SECURITY_PREFIXES: [&str; 4] = ["context=", "fscontext=", "defcontext=", "rootcontext="];

/// Joins the pieces of an option whose value has commas between double quotes.
pub fn join_quoted_values(pieces: &[String]) -> Vec<String> {
    let mut options: Vec<String> = Vec::new();
    for piece in pieces {
        match options.last_mut() {
            Some(open) if open.matches('"').count() % 2 == 1 => *open += &format!(",{piece}"),
            _ => options.push(piece.clone()),
        }
    }
    options.retain(|option| !option.is_empty());
    options
}

/// What the generic options of a mount ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenericMountOptions {
    /// The flags for mount(2).
    pub flags: MsFlags,
    /// The options for SELinux.
    pub security_options: Vec<String>,
    /// Whether the kernel ignores owners and modes, as with `noperm` of CIFS. The option
    /// `default_permissions` undoes that.
    pub noperm: bool,
    /// Whether the last of `wsync` and `nowsync` was `wsync`. `None`: neither was given.
    pub wsync: Option<bool>,
    /// Says which options have no effect, and why.
    pub warnings: Vec<String>,
}

impl Default for GenericMountOptions {
    fn default() -> Self {
        let (security_options, warnings) = Default::default();
        Self { flags: DEFAULT_MOUNT_FLAGS, security_options, noperm: false, wsync: None, warnings }
    }
}

impl GenericMountOptions {
    /// Applies a generic option of mount(8). Returns `false` if `option` is none.
    pub fn try_apply(&mut self, option: &str) -> bool {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|p| option.starts_with(p));
        let warning = OPTIONS_WITH_WARNINGS.iter().find(|(name, _)| *name == option);
        self.warnings.extend(warning.map(|(_, why)| format!("{option} has no effect: {why}")));
        if let Some((_, cleared, set)) = FLAG_OPTIONS.iter().find(|(name, ..)| *name == option) {
            self.flags.remove(*cleared);
            self.flags.insert(*set);
            return true;
        }
        if matches!(option, "noperm" | "default_permissions") {
            self.noperm = option == "noperm";
            return true;
        }
        if matches!(option, "wsync" | "nowsync") {
            self.wsync = Some(option == "wsync");
            return true;
        }
        if has_prefix(&SECURITY_PREFIXES) {
            self.security_options.push(option.to_owned());
            return true;
        }
        warning.is_some()
            || has_prefix(&IGNORED_PREFIXES)
            || IGNORED_OPTIONS.split(' ').any(|name| name == option)
    }

    /// The mode that the options ask for. `None`: the default, which is [`ChangeMode::Wsync`]. For
    /// `sync` the kernel makes only writes synchronous, and leaves creates to the mount.
    pub fn change_mode(&self) -> Option<ChangeMode> {
        if self.flags.intersects(MsFlags::MS_SYNCHRONOUS | MsFlags::MS_DIRSYNC) {
            return Some(ChangeMode::Direct);
        }
        self.wsync.map(|wsync| if wsync { ChangeMode::Wsync } else { ChangeMode::Nowsync })
    }
}
