//! The file commands `ebb cp`, `ls`, `cat`, `stat`, `mkdir`, `mv` and `rm`.

use super::copy::{Copier, CopyLocation, needs_recursive};
use super::session::{error_with_path, strip_ebb_prefix, with_session};
use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::output;
use ebb_cli::target::GlobalOptions;
use ebb_client::{Advice, Attr, ClientError, FileKind, FileOwner, FileSystem, UnixNanos};
use ebb_metaplane_protocol::admin::HiddenKeys;
use std::io::Write;

/// The command-line arguments of `ebb cp`.
#[derive(Args, Debug)]
pub(crate) struct CpArgs {
    /// Copy directories with their contents
    #[arg(short, long)]
    pub recursive: bool,
    /// Number of files to copy at the same time
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// Files to copy, then the target; write paths in Ebbtide as ebb:/path
    #[arg(num_args = 2.., required = true, value_names = ["SOURCE", "TARGET"])]
    pub paths: Vec<String>,
}

/// The command-line arguments of `ebb ls`.
#[derive(Args, Debug)]
pub(crate) struct LsArgs {
    /// Show modes, owners, sizes and times
    #[arg(short, long)]
    pub long: bool,
    /// Directories or files, in the cluster or in a mount
    #[arg(default_value = "/", value_name = "PATH")]
    pub paths: Vec<String>,
}

/// The arguments of `ebb cat` and `ebb stat`.
#[derive(Args, Debug)]
pub(crate) struct PathArgs {
    /// Paths in the cluster or in a mount
    #[arg(required = true)]
    pub paths: Vec<String>,
}

/// The command-line arguments of `ebb mkdir`.
#[derive(Args, Debug)]
pub(crate) struct MkdirArgs {
    /// Create missing parents; no error if the directory exists
    #[arg(short, long)]
    pub parents: bool,
    /// Directories to create
    #[arg(required = true)]
    pub paths: Vec<String>,
}

/// The command-line arguments of `ebb mv`.
#[derive(Args, Debug)]
pub(crate) struct MvArgs {
    /// Old paths
    #[arg(required = true, value_name = "SOURCE")]
    pub sources: Vec<String>,
    /// New path, or a directory to move into
    pub target: String,
}

/// The command-line arguments of `ebb rm`.
#[derive(Args, Debug)]
pub(crate) struct RmArgs {
    /// Remove directories with their contents
    #[arg(short, long)]
    pub recursive: bool,
    /// No error if a path doesn't exist
    #[arg(short, long)]
    pub force: bool,
    /// Files or directories to remove
    #[arg(required = true)]
    pub paths: Vec<String>,
}

fn effective_uid_and_gid() -> FileOwner {
    FileOwner { uid: nix::unistd::geteuid().as_raw(), gid: nix::unistd::getegid().as_raw() }
}

/// Runs the command `ebb cp`.
pub(crate) async fn cp_command(cli: &GlobalOptions, args: &CpArgs) -> Result<(), CliError> {
    let Some((target, sources)) = args.paths.split_last() else {
        return Err(CliError::usage("ebb cp SOURCE… TARGET"));
    };
    let must_be_directory = sources.len() > 1 || (target.ends_with('/') && !args.recursive);
    let target = CopyLocation::parse(target);
    let started = std::time::Instant::now();
    let (mut files, mut directories, mut bytes) = (0, 0, 0);
    let mut hidden = HiddenKeys::default();
    with_session(cli, async |fs| {
        if let CopyLocation::Local(path) = &target
            && path.is_symlink()
        {
            // Refuse to follow a symbolic link at the target: an earlier copy may have created the
            // link from an object that an untrusted writer put into the bucket.
            return Err(CliError::usage(format!(
                "{target} is a symbolic link: remove it, or write {target}/ to copy into the \
                 directory that it points to"
            )));
        }
        let into_directory = is_directory(fs, &target).await;
        if must_be_directory && !into_directory {
            return Err(CliError::usage(format!("{target} is not a directory")));
        }
        for source in sources {
            let source = CopyLocation::parse(source);
            let destination = match (into_directory, source.file_name()) {
                (true, Some(name)) => target.join(&name),
                _ => target.clone(),
            };
            let bar = output::byte_progress_bar(0, cli.json);
            bar.set_message(source.to_string());
            let copied = Copier::new(fs.clone(), bar.clone(), usize::from(args.jobs))
                .copy(&source, &destination, args.recursive)
                .await;
            bar.finish_and_clear();
            let copied = copied?;
            files += copied.file_count;
            directories += copied.directory_count;
            bytes += copied.total_bytes;
            if let CopyLocation::Ebb(path) = &source {
                let top = fs.resolve(path).await?;
                if top.kind == FileKind::Directory {
                    hidden.merge(fs.hidden_keys(top.inode).await?);
                }
            }
        }
        Ok(())
    })
    .await?;
    if let Some(keys) = hidden.describe() {
        return Err(CliError::new(format!(
            "copied {}, but left out {keys}: copy the rest with an S3 tool",
            output::format_count(files, "file")
        )));
    }
    let ms = started.elapsed().as_millis() as u64;
    if cli.json {
        return output::print_json(&serde_json::json!({
            "files": files, "directories": directories, "bytes": bytes, "ms": ms,
        }));
    }
    output::print_line(&format!(
        "{}, {}, {} in {}",
        output::format_count(files, "file"),
        output::format_count(directories, "directory"),
        output::format_bytes(bytes),
        output::format_duration_ms(ms)
    ))
}

async fn is_directory(fs: &FileSystem, place: &CopyLocation) -> bool {
    match place {
        CopyLocation::Local(path) => path.is_dir(),
        CopyLocation::Ebb(path) => {
            fs.resolve_following_symlinks(path).await.is_ok_and(|a| a.kind == FileKind::Directory)
        }
    }
}

/// Runs the command `ebb ls`.
pub(crate) async fn ls_command(cli: &GlobalOptions, args: &LsArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let (mut rows, is_one_of_several) = (Vec::new(), args.paths.len() > 1);
        for path in &args.paths {
            let attr = fs.resolve_following_symlinks(strip_ebb_prefix(path)).await;
            let attr = attr.map_err(error_with_path(path))?;
            let is_dir = attr.kind == FileKind::Directory;
            if is_dir && is_one_of_several && !cli.json {
                output::print_line(&format!("{path}:"))?;
            }
            if is_dir && !args.long && !cli.json {
                print_names(fs, path, &attr).await?;
                continue;
            }
            let entries = if is_dir {
                let entries = fs.list(attr.inode).await.map_err(error_with_path(path))?;
                entries.into_iter().map(|e| (e.name, e.attr)).collect()
            } else {
                vec![(strip_ebb_prefix(path).to_vec(), attr)]
            };
            for (name, attr) in &entries {
                let text = String::from_utf8_lossy(name);
                if cli.json {
                    let mut row = file_attrs_json(name, attr);
                    if is_dir && is_one_of_several {
                        row["directory"] = String::from_utf8_lossy(strip_ebb_prefix(path)).into();
                    }
                    rows.push(row);
                } else if args.long {
                    output::print_line(&long_listing_line(&text, attr))?;
                } else {
                    output::print_line(&text)?;
                }
            }
        }
        if cli.json { output::print_json(&rows) } else { Ok(()) }
    })
    .await
}

/// Prints the names in a directory. That needs no attributes, and so no HEAD for each file.
async fn print_names(fs: &FileSystem, path: &str, dir: &Attr) -> Result<(), CliError> {
    let mut after = Vec::new();
    loop {
        let page = fs.readdir_with_partial_attrs(dir.inode, &after, u32::MAX).await;
        let (mut page, end) = page.map_err(error_with_path(path))?;
        page.iter().try_for_each(|e| output::print_line(&String::from_utf8_lossy(&e.name)))?;
        let Some(last) = page.pop().filter(|_| !end) else { return Ok(()) };
        after = last.name;
    }
}

/// Runs the command `ebb cat`.
pub(crate) async fn cat_command(cli: &GlobalOptions, args: &PathArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        for path in &args.paths {
            let file = fs.open_path(strip_ebb_prefix(path)).await.map_err(error_with_path(path))?;
            fs.advise(file.handle, 0..file.attr.size, Advice::Sequential)
                .map_err(error_with_path(path))?;
            let mut at = 0;
            let result = loop {
                match fs.read(file.handle, at, 1 << 20).await {
                    Ok(block) if block.is_empty() => break Ok(()),
                    Ok(block) => {
                        at += block.len() as u64;
                        if let Err(e) = std::io::stdout().lock().write_all(&block) {
                            break Err(CliError::from_stdout_error(&e));
                        }
                    }
                    Err(e) => break Err(error_with_path(path)(e)),
                }
            };
            let _ = fs.release(file.handle).await;
            result?;
        }
        Ok(())
    })
    .await
}

/// Runs the command `ebb stat`.
pub(crate) async fn stat_command(cli: &GlobalOptions, args: &PathArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let mut rows = Vec::new();
        for path in &args.paths {
            let attr = fs.resolve(strip_ebb_prefix(path)).await.map_err(error_with_path(path))?;
            let is_write_through =
                fs.is_write_through(attr.inode).await.map_err(error_with_path(path))?;
            if cli.json {
                let mut row = file_attrs_json(strip_ebb_prefix(path), &attr);
                row["durability"] = if is_write_through { "through" } else { "back" }.into();
                rows.push(row);
                continue;
            }
            output::print_line(&long_listing_line(path, &attr))?;
            let place = match (attr.kind, attr.is_dirty) {
                (FileKind::Directory, _) => "for its contents run `ebb du`",
                (_, true) => "not in the bucket",
                (_, false) => "in the bucket",
            };
            output::print_line(&format!(
                "  inode {}, id {:#x}, generation {}, content {}, {}{}",
                attr.inode.to_st_ino(),
                attr.inode.0,
                attr.write_generation,
                attr.content_id,
                place,
                if is_write_through { ", write-through" } else { "" }
            ))?;
        }
        if cli.json { output::print_json(&rows) } else { Ok(()) }
    })
    .await
}

/// Returns a file type's letter in `ls -l`, and the type's name.
fn file_kind_letter_and_name(kind: FileKind) -> (char, &'static str) {
    match kind {
        FileKind::File | FileKind::HardLink => ('-', "file"),
        FileKind::Directory => ('d', "directory"),
        FileKind::Symlink => ('l', "symlink"),
        FileKind::Fifo => ('p', "fifo"),
        FileKind::Socket => ('s', "socket"),
        FileKind::CharDevice => ('c', "character device"),
        FileKind::BlockDevice => ('b', "block device"),
    }
}

/// Formats a file's name and attributes as a row of `ebb ls --json`.
pub(crate) fn file_attrs_json(name: &[u8], a: &Attr) -> serde_json::Value {
    serde_json::json!({
        "name": String::from_utf8_lossy(name), "inode": a.inode.to_st_ino(), "id": a.inode.0,
        "kind": file_kind_letter_and_name(a.kind).1,
        "mode": format!("{:04o}", a.mode), "uid": a.uid, "gid": a.gid, "size": a.size, "links": a.nlink,
        "mtime_ns": a.mtime.0, "generation": a.write_generation.0, "dirty": a.is_dirty,
    })
}

/// Formats a file as a line of `ebb ls -l`. A star marks a dirty file, whose changes are not in S3
/// yet.
fn long_listing_line(name: &str, a: &Attr) -> String {
    let kind = file_kind_letter_and_name(a.kind).0;
    let bits: String = (0..9)
        .rev()
        .map(|bit| if a.mode >> bit & 1 == 1 { ['x', 'w', 'r'][bit % 3] } else { '-' })
        .collect();
    format!(
        "{kind}{bits} {:>5} {:>5} {:>12} {} {name}{}",
        a.uid,
        a.gid,
        a.size,
        format_utc_date_time(a.mtime),
        if a.is_dirty { " *" } else { "" }
    )
}

fn format_utc_date_time(t: UnixNanos) -> String {
    let format = time::macros::format_description!("[year]-[month]-[day] [hour]:[minute]:[second]");
    time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(t.0))
        .ok()
        .and_then(|t| t.format(&format).ok())
        .unwrap_or_else(|| t.0.to_string())
}

/// Runs the command `ebb mkdir`.
pub(crate) async fn mkdir_command(cli: &GlobalOptions, args: &MkdirArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        for path in &args.paths {
            let (failed, owner) = (&error_with_path(path), effective_uid_and_gid());
            if !args.parents {
                let (parent, name) =
                    fs.resolve_parent(strip_ebb_prefix(path)).await.map_err(failed)?;
                fs.mkdir(parent.inode, &name, 0o755, owner).await.map_err(failed)?;
                continue;
            }
            let mut dir = fs.resolve(b"/").await.map_err(error_with_path("/"))?.inode;
            for name in ebb_client::path::components(strip_ebb_prefix(path)).map_err(failed)? {
                // The lookup comes first, because a directory may exist where mkdir is refused:
                // `.ebb/jobs`, for example.
                if let Ok(attr) = fs.lookup(dir, &name).await
                    && attr.kind == FileKind::Directory
                {
                    dir = attr.inode;
                    continue;
                }
                dir = match fs.mkdir(dir, &name, 0o755, owner).await {
                    Err(e) if e.errno() == nix::libc::EEXIST => {
                        let attr = fs.lookup(dir, &name).await.map_err(failed)?;
                        if attr.kind != FileKind::Directory {
                            return Err(failed(e));
                        }
                        attr.inode
                    }
                    made => made.map_err(failed)?.inode,
                };
            }
        }
        Ok(())
    })
    .await
}

/// Runs the command `ebb mv`.
pub(crate) async fn mv_command(cli: &GlobalOptions, args: &MvArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        let target = strip_ebb_prefix(&args.target);
        let dir = fs.resolve_following_symlinks(target).await.ok();
        let dir = dir.filter(|attr| attr.kind == FileKind::Directory);
        if dir.is_none() && args.sources.len() > 1 {
            return Err(CliError::usage(format!("{} is not a directory", args.target)));
        }
        let mut moved_names = std::collections::BTreeSet::new();
        for source in &args.sources {
            let failed = &error_with_path(source);
            let (parent, name) =
                fs.resolve_parent(strip_ebb_prefix(source)).await.map_err(failed)?;
            if dir.is_none() && target.ends_with(b"/") {
                let moved = fs.lookup(parent.inode, &name).await.map_err(failed)?;
                if moved.kind != FileKind::Directory {
                    return Err(CliError::usage(format!("{} is not a directory", args.target)));
                }
            }
            let (new_parent, new_name) = match &dir {
                Some(dir) => (dir.clone(), name.clone()),
                None => fs.resolve_parent(target).await.map_err(error_with_path(&args.target))?,
            };
            if !moved_names.insert(name.clone()) {
                let why = "it would replace an earlier source of the same name";
                return Err(CliError::usage(format!("{source}: {why}")));
            }
            let moved = fs.rename(parent.inode, &name, new_parent.inode, &new_name, 0).await;
            moved.map_err(failed)?;
        }
        Ok(())
    })
    .await
}

/// Runs the command `ebb rm`.
pub(crate) async fn rm_command(cli: &GlobalOptions, args: &RmArgs) -> Result<(), CliError> {
    with_session(cli, async |fs| {
        for path in &args.paths {
            match remove_path(fs, path, args.recursive).await {
                Err(RemoveError::Missing) if args.force => {}
                Err(RemoveError::Missing) => {
                    return Err(CliError::new(format!("{path}: no such file or directory")));
                }
                Err(RemoveError::Other(e)) => return Err(e),
                Ok(()) => {}
            }
        }
        Ok(())
    })
    .await
}

enum RemoveError {
    Missing,
    Other(CliError),
}

async fn remove_path(fs: &FileSystem, path: &str, recursive: bool) -> Result<(), RemoveError> {
    let with_path = |e: ClientError| {
        if e.errno() == nix::libc::ENOENT {
            RemoveError::Missing
        } else {
            RemoveError::Other(error_with_path(path)(e))
        }
    };
    let attr = fs.resolve(strip_ebb_prefix(path)).await.map_err(with_path)?;
    let (parent, name) = fs.resolve_parent(strip_ebb_prefix(path)).await.map_err(with_path)?;
    if attr.kind == FileKind::File && path.ends_with('/') {
        return Err(RemoveError::Other(CliError::usage(format!("{path} is not a directory"))));
    } else if attr.kind == FileKind::Directory && !recursive {
        return Err(RemoveError::Other(needs_recursive(path)));
    }
    fs.remove_tree(parent.inode, &name).await.map_err(with_path)
}
