//! Decides what the paths on a command line mean: paths in the cluster, or local paths in a mount.
//!
//! - `ebb:/x` is in the cluster. `.`, `./x` and `../x` are local, and so is each relative path
//!   while the working directory is in a mount, and isn't the cluster's root.
//! - Any other path is in the cluster if it works there. Otherwise it is local, if it leads into a
//!   mount. That mount then tells the cluster, unless `--dir` or `--cluster` names one.
//! - A command that can destroy something refuses a path that has both meanings. One that says
//!   whether data is in the bucket takes both.
//!
//! Only the mount table is read until a path needs its mount, so a mount that hangs holds up no
//! path in the cluster.

use super::session::with_session;
use crate::mount::source::MountSource;
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_client::FileSystem;
use ebb_fuse::driver::{MountTableEntry, mount_table};
use ebb_fuse::{Location, on_own_thread};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// Maximum number of symbolic links that are followed on the way to a mount, as in Linux.
const LINKS_PER_PATH_MAX: usize = 40;

/// What must exist for a command to work on a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// The file. A symbolic link stands for its target.
    Target,
    /// The name, which may be a symbolic link.
    Name,
    /// The directory in which the name is or will be.
    Parent,
    /// Likewise, but a symbolic link to a directory stands for that directory.
    Destination,
    /// Nothing, as for `mkdir -p`. A path then counts as the cluster's if the cluster has the
    /// directory above its mount point.
    Nothing,
}

impl Needs {
    fn is_only_parent(self) -> bool {
        matches!(self, Self::Parent | Self::Destination)
    }
}

/// How a command treats its paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathUse {
    /// It needs the cluster's key or a token.
    Ordinary,
    /// Likewise, and the wrong meaning would do harm.
    Destructive,
    /// A mount can carry it out (R298).
    AlsoThroughMount,
    /// Likewise, and people switch machines off on its answer.
    Assuring,
}

impl PathUse {
    fn removes_name(self, needs: Needs) -> bool {
        self == Self::Destructive && matches!(needs, Needs::Name | Needs::Nothing)
    }
}

/// Who carries a command out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The paths are in the cluster of the global options.
    Cluster,
    /// The paths are local, and their mounts carry the command out.
    Mounts,
}

/// A path argument that leads into a mount.
struct Candidate<'a> {
    text: &'a mut String,
    needs: Needs,
    /// The absolute local path, without a final slash, which would follow a link.
    local: PathBuf,
    mount_point: PathBuf,
}

/// The meaning of a local path, as its mount tells it.
struct Place {
    /// The local path without links.
    local: PathBuf,
    path_in_cluster: PathBuf,
    /// The cluster's path of the file that `location` describes: the path's own, or an ancestor.
    located_path: PathBuf,
    location: Location,
}

/// Rewrites the local paths among `paths` to the form `ebb:/path`, and points `cli` to the cluster
/// of their mount. `is_cluster_named`: the user has chosen the cluster in `cli`. Also returns the
/// second meanings that the command must take as further paths.
pub(crate) async fn resolve_local_paths(
    cli: &mut GlobalOptions,
    is_cluster_named: bool,
    path_use: PathUse,
    paths: Vec<(&mut String, Needs)>,
) -> Result<(Route, Vec<String>), CliError> {
    if paths.is_empty() {
        return Ok((Route::Cluster, Vec::new()));
    }
    let (count, mounts) = (paths.len(), mount_table());
    let mut candidates = Vec::new();
    for (text, needs) in paths.into_iter().filter(|(text, _)| !text.starts_with("ebb:")) {
        if path_use.removes_name(needs) {
            refuse_dot_as_name(text)?;
        }
        if path_use == PathUse::Destructive && needs.is_only_parent() {
            refuse_unexpanded_home(text)?;
        }
        let local = PathBuf::from_iter(std::path::absolute(&*text).unwrap_or_default().iter());
        match first_mount_on(&local, &mounts) {
            None if is_only_local(text, &mounts) && std::env::current_dir().is_err() => {
                return Err(CliError::new(format!("{text}: the working directory is gone")));
            }
            Some(mount_point) => candidates.push(Candidate { text, needs, local, mount_point }),
            None if is_only_local(text, &mounts) => {
                return Err(CliError::usage(format!(
                    "{text} is a local path, but in no mount of Ebbtide. Write a path in the \
                     cluster as /PATH or ebb:/PATH"
                )));
            }
            None => {}
        }
    }
    if candidates.is_empty() {
        return Ok((Route::Cluster, Vec::new()));
    }
    let in_default_cluster = with_session(cli, async |fs| {
        let mut works = Vec::new();
        for candidate in &candidates {
            works.push(!is_only_local(candidate.text, &mounts) && candidate.works_in(fs).await?);
        }
        Ok((fs.cluster().map().cluster.to_string(), works))
    });
    let (default_id, works) = match in_default_cluster.await {
        Ok((id, works)) => (Ok(id), works),
        Err(e) if e.is_no_access() => (Err(e), vec![false; candidates.len()]),
        Err(e) => return Err(e),
    };
    let (mut locals, mut second_meanings) = (Vec::new(), Vec::new());
    for (candidate, works) in candidates.into_iter().zip(works) {
        if !works {
            let place = candidate.ask_mount(&mounts).await?;
            if path_use.removes_name(candidate.needs) && mounts.iter().any(|m| m.0 == place.local) {
                return Err(CliError::usage(format!("{} is a mount point", candidate.text)));
            }
            locals.push((candidate.text, place));
        } else if let PathUse::Destructive | PathUse::Assuring = path_use
            && let Some(place) = candidate.second_meaning(&mounts).await
        {
            let is_same_cluster =
                default_id.as_ref().is_ok_and(|id| *id == place.location.cluster_id);
            let (own, local) = (Path::new("/").join(&*candidate.text), &place.path_in_cluster);
            let advice = match is_same_cluster {
                true if own == *local => continue,
                true if path_use == PathUse::Assuring => {
                    second_meanings.push(format!("ebb:{}", local.display()));
                    continue;
                }
                true => format!("ebb:{}", local.display()),
                false if is_cluster_named => continue,
                false => "a path that begins with ./".to_owned(),
            };
            return Err(CliError::usage(format!(
                "{} has two meanings, so nothing was done. Write ebb:{} for the path in the \
                 cluster, or {advice} for the one in the mount",
                candidate.text,
                own.display()
            )));
        }
    }
    let Some((first, Place { location, .. })) = locals.first() else {
        return Ok((Route::Cluster, second_meanings));
    };
    let is_all_local = locals.len() == count;
    if locals.iter().any(|(_, place)| place.location.cluster_id != location.cluster_id) {
        return Err(CliError::usage("the paths are in mounts of different clusters"));
    }
    match default_id {
        Ok(id) if id == location.cluster_id => {}
        Ok(_) if is_cluster_named || !is_all_local => {
            return Err(CliError::usage(format!(
                "{first} is in a mount of another cluster than {}",
                if is_cluster_named { "that of --dir or --cluster" } else { "the other paths" }
            )));
        }
        Err(e) if !is_all_local || is_cluster_named && !names_cluster_of(cli, location) => {
            return Err(e);
        }
        _ if is_cluster_named => {}
        _ => use_cluster_of_mount(cli, location),
    }
    let checked = with_session(cli, async |fs| {
        for (text, place) in &locals {
            place.check_in(fs).await.map_err(|e| e.context(text))?;
        }
        Ok(())
    });
    let route = match checked.await {
        Ok(()) => Route::Cluster,
        Err(_)
            if matches!(path_use, PathUse::AlsoThroughMount | PathUse::Assuring)
                && is_all_local =>
        {
            Route::Mounts
        }
        Err(e) => return Err(e),
    };
    for (text, place) in locals {
        let not_utf8 = || CliError::usage(format!("{text}: the mount point's path is not UTF-8"));
        let slash = if text.ends_with('/') && !place.is_found_dir() { "/" } else { "" };
        *text = match route {
            Route::Cluster => format!("ebb:{}{slash}", place.path_in_cluster.display()),
            Route::Mounts => place.local.to_str().ok_or_else(not_utf8)?.to_owned(),
        };
    }
    Ok((route, second_meanings))
}

/// As rm(1) and mv(1) do.
fn refuse_dot_as_name(text: &str) -> Result<(), CliError> {
    match text.trim_end_matches('/').rsplit('/').next() {
        Some("." | "..") => Err(CliError::usage(format!("{text}: give the directory's own name"))),
        _ => Ok(()),
    }
}

/// A shell leaves `~` as it is in `--to=~/x`, and the command would make a directory of that name.
fn refuse_unexpanded_home(text: &str) -> Result<(), CliError> {
    match text.split('/').next() {
        Some("~") => Err(CliError::usage(format!(
            "{text}: write $HOME in place of ~, or ebb:{text} for this very path in the cluster"
        ))),
        _ => Ok(()),
    }
}

/// Whether `text` can't mean a path in the cluster.
fn is_only_local(text: &str, mounts: &[(PathBuf, MountTableEntry)]) -> bool {
    // Unlike getcwd(3), this link also names a directory that was removed.
    let is_in_subdirectory = Path::new("/proc/self/cwd").read_link().is_ok_and(|here| {
        mounts.iter().any(|(point, mount)| {
            here.starts_with(point) && (here != *point || !shows_root_of_cluster(mount))
        })
    });
    matches!(text.split('/').next(), Some("." | ".."))
        || !text.starts_with('/') && is_in_subdirectory
}

fn shows_root_of_cluster(mount: &MountTableEntry) -> bool {
    let has_subdirectory =
        MountSource::parse(&mount.source).is_ok_and(|s| s.subdirectory.is_some());
    mount.root == "/" && !has_subdirectory
}

/// Returns the first mount point that the absolute `path` reaches. Sends no request to a mount.
fn first_mount_on(path: &Path, mounts: &[(PathBuf, MountTableEntry)]) -> Option<PathBuf> {
    mounts.first()?;
    let names_of = |path: &Path| Vec::from_iter(path.iter().rev().map(PathBuf::from));
    let (mut at, mut names, mut link_count) = (PathBuf::new(), names_of(path), 0);
    while let Some(name) = names.pop() {
        if name.components().eq([Component::ParentDir]) {
            at.pop();
            continue;
        }
        at.push(name);
        if mounts.iter().any(|(point, _)| *point == at) {
            return Some(at);
        } else if let (Ok(target), ..LINKS_PER_PATH_MAX) = (at.read_link(), link_count) {
            link_count += 1;
            at.pop();
            names.extend(names_of(&target));
        }
    }
    None
}

/// Whether `cli` names the mount's cluster, as far as that shows without a connection.
fn names_cluster_of(cli: &GlobalOptions, mount: &Location) -> bool {
    match &cli.cluster {
        Some(list) => list.split(',').any(|own| mount.addresses.iter().any(|a| a == own.trim())),
        None => find::local_cluster_dir(cli)
            .is_ok_and(|dir| Some(dir.dir()) == mount.origin.cluster_dir.as_deref()),
    }
}

/// Points `cli` to the mount's cluster. The user's own key or token stays. Without one, the mount's
/// files serve, if the user may read them.
fn use_cluster_of_mount(cli: &mut GlobalOptions, mount: &Location) {
    let origin = mount.origin.clone();
    if cli.key_file.is_none() && matches!(find::read_user_token(cli), Ok(None)) {
        (cli.key_file, cli.token_file) = (origin.key_file, origin.token_file);
    }
    let is_own = |dir: &PathBuf| find::local_meta_addresses_and_key(dir).is_ok();
    cli.dir = origin.cluster_dir.filter(is_own);
    cli.cluster = cli.dir.is_none().then(|| mount.addresses.join(","));
}

impl Candidate<'_> {
    /// Whether the command would work on the path, if it were one in this cluster.
    async fn works_in(&self, fs: &FileSystem) -> Result<bool, CliError> {
        let (path, above_mount) = (self.text.as_bytes(), self.mount_point.parent());
        let found = match self.needs {
            Needs::Target => fs.resolve_following_symlinks(path).await.map(drop),
            Needs::Name => fs.resolve_in_target_of_parent(path).await.map(drop),
            Needs::Parent | Needs::Destination => fs.resolve_parent(path).await.map(drop),
            Needs::Nothing => match above_mount.filter(|_| path.starts_with(b"/")) {
                Some(dir) => fs.resolve(dir.as_os_str().as_bytes()).await.map(drop),
                None => Ok(()),
            },
        };
        match found {
            Err(e) if [nix::libc::ENOENT, nix::libc::ENOTDIR].contains(&e.errno()) => Ok(false),
            Err(e) if e.is_outage() => Err(CliError::from(e).context(&self.text)),
            _ => Ok(true),
        }
    }

    /// The path's meaning in its mount, if the command would work on that.
    async fn second_meaning(&self, mounts: &[(PathBuf, MountTableEntry)]) -> Option<Place> {
        let needed = self.local.parent().filter(|_| self.needs.is_only_parent());
        let needed = needed.unwrap_or(&self.local).to_owned();
        on_own_thread(move || needed.symlink_metadata()).await.ok()?;
        self.ask_mount(mounts).await.ok()
    }

    async fn ask_mount(&self, mounts: &[(PathBuf, MountTableEntry)]) -> Result<Place, CliError> {
        let (local, needs, mounts) = (self.local.clone(), self.needs, mounts.to_vec());
        let place = on_own_thread(move || Place::find(local, needs, &mounts)).await;
        place.map_err(|why| CliError::new(format!("{}: {why}", self.text)))
    }
}

/// Splits a local path into its last directory that exists, without links, and the names below
/// that, the last one first.
fn split_at_last_dir(mut path: PathBuf, needs: Needs) -> io::Result<(PathBuf, Vec<OsString>)> {
    let mut names = Vec::new();
    loop {
        let is_link = path.is_symlink();
        let is_followed = match needs {
            _ if !is_link || !names.is_empty() => true,
            Needs::Destination => !path.is_file(),
            needs => needs == Needs::Target,
        };
        match path.canonicalize() {
            _ if !is_followed => {}
            Ok(found) if found.is_dir() => return Ok((found, names)),
            Ok(found) => path = found,
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            // In the cluster, the link could lead to another file.
            Err(_) if is_link => {
                return Err(io::Error::other(format!("the link {} leads nowhere", path.display())));
            }
            Err(_) => {}
        }
        names.push(path.file_name().ok_or_else(|| io::Error::other("no such directory"))?.into());
        path.pop();
    }
}

impl Place {
    /// Asks the mount about the last directory of `local` that exists. Blocks if the mount hangs.
    fn find(
        local: PathBuf,
        needs: Needs,
        mounts: &[(PathBuf, MountTableEntry)],
    ) -> io::Result<Self> {
        let (dir, names) = split_at_last_dir(local, needs)?;
        let within = mounts.iter().filter(|(point, _)| dir.starts_with(point));
        let (point, mount) = within
            .max_by_key(|(point, _)| point.as_os_str().len())
            .ok_or_else(|| io::Error::other("it is in no mount of Ebbtide"))?;
        let mut location = Location::read(&dir).map_err(|e| match e.raw_os_error() {
            Some(nix::libc::ENODATA) => io::Error::other(format!(
                "its mount is of an older release: run `ebb mount --upgrade {}`, or write the \
                 path from the cluster's root",
                point.display()
            )),
            _ => e,
        })?;
        // Another user's mount could name this user's files, and have them used for its own ends.
        if ![Some(0), Some(nix::unistd::geteuid().as_raw())].contains(&mount.owner_uid) {
            location.origin = Default::default();
        }
        let mut located_path = Path::new("/").join(&location.root_path);
        located_path.extend(Path::new(&mount.root).iter().skip(1));
        located_path.extend(dir.strip_prefix(point).unwrap_or(&dir));
        let [local, path_in_cluster] = [dir, located_path.clone()].map(|mut path| {
            path.extend(names.iter().rev());
            path
        });
        Ok(Self { local, path_in_cluster, located_path, location })
    }

    fn is_found_dir(&self) -> bool {
        self.path_in_cluster == self.located_path
    }

    /// Fails unless the path leads to the mount's file in the cluster of `fs`, too.
    async fn check_in(&self, fs: &FileSystem) -> Result<(), CliError> {
        let found = fs.resolve(self.located_path.as_os_str().as_bytes()).await;
        let is_same = |inode| {
            // Each client makes up the directories above its volumes.
            inode == ebb_client::InodeId(self.location.inode)
                || fs.cluster().is_synthetic_ancestor(inode)
        };
        match found {
            Err(e) if e.is_outage() => Err(e.into()),
            Ok(attr) if is_same(attr.inode) => Ok(()),
            _ => Err(CliError::new(format!(
                "its directory is not at {} any more, or your token doesn't reach it: write its \
                 path in the cluster as ebb:/PATH",
                self.located_path.display()
            ))),
        }
    }
}
