//! Bursts of small files: a client makes a tree as `tar` or `rsync` does, and later renames or
//! removes it. A mount queues most of these calls.

use super::client::Client;
use super::{files, reads};
use crate::oracles::file::FileModel;
use crate::oracles::ledger::{PathState, Rule};
use crate::os::{pick, rng};
use ebb_client::{InlineData, Result};
use rand::RngExt;
use std::rc::Rc;
use std::time::Duration;

const FILES_PER_DIR_MAX: usize = 12;

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    let new_root =
        || format!("{}/tree{}", client.home(pick(&client.tops())), client.shared.new_number());
    let mut root = new_root();
    let dirs = &["", "/sub"][..rng().random_range(1..=2)];
    let names = make(client, &root, dirs).await?;
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(pick(&[0, 0, 400, 3_000]))).await;
        let Some(files) = files_below(client, &root, &names) else { break };
        match rng().random_range(0..6) {
            0 if client.shared.has_data_nodes() => {
                let paths = Vec::from_iter(names.iter().map(|name| format!("{root}{name}")));
                reads::read_whole(client, &paths).await?;
            }
            1 | 2 => {
                let renamed = new_root();
                client.shared.ledger.set_rule(&root, None);
                files::rename_all(client, &root, &renamed, &files).await?;
                root = renamed;
            }
            3..6 => return remove(client, &root, dirs, &names).await,
            _ => {}
        }
    }
    Ok(())
}

/// Makes a tree, and returns the paths of its files after `root`.
async fn make(client: &Rc<Client>, root: &str, dirs: &[&str]) -> Result<Vec<String>> {
    let (ledger, mut names) = (&client.shared.ledger, Vec::new());
    // The largest inline files make large entries in the log. Larger files are staged.
    let inline = InlineData::BYTES_MAX as u64;
    let large_size = pick(&[None, None, Some(inline), Some(inline + 1), Some(3 * inline)]);
    let (uses_puts, renames) = (!client.plan.is_mount, rng().random_ratio(1, 3));
    let bytes_max = client.shared.put_bytes_max();
    for dir in dirs {
        client.mkdir(&format!("{root}{dir}")).await?;
        for number in 0..rng().random_range(4..=FILES_PER_DIR_MAX) {
            names.push(format!("{dir}/{number}"));
            let paths = Vec::from_iter(names.iter().map(|name| format!("{root}{name}")));
            let path = format!("{root}{dir}/{number}");
            ledger.set_rule(root, Some(Rule::Prefix(paths)));
            let size = large_size.unwrap_or_else(|| files::draw_length(5_000));
            match uses_puts {
                true => files::put(client, &path, size.min(bytes_max)).await?,
                false if renames => {
                    let temporary = format!("{root}/tmp{}", names.len());
                    files::create_and_rename(client, &temporary, &path, size).await?
                }
                false => files::create(client, &path, size).await?,
            }
        }
    }
    if rng().random() {
        client.call("sync", client.fs.sync_queued_changes()).await?;
    }
    Ok(names)
}

/// Returns the files of a tree, if all are known to be there.
fn files_below<'a>(
    client: &Client,
    root: &str,
    names: &'a [String],
) -> Option<Vec<(&'a str, Rc<FileModel>)>> {
    let file = |name: &'a String| match client.shared.ledger.state(&format!("{root}{name}")) {
        PathState::Present(file) => Some((name.as_str(), file)),
        PathState::Absent | PathState::Unknown => None,
    };
    names.iter().map(file).collect()
}

/// Removes a tree as `rm -r` does.
async fn remove(client: &Rc<Client>, root: &str, dirs: &[&str], names: &[String]) -> Result<()> {
    let session = client.session();
    client.shared.ledger.set_rule(root, None);
    for name in names {
        files::unlink(client, &format!("{root}{name}")).await?;
    }
    for dir in dirs.iter().rev().map(|dir| format!("{root}{dir}")) {
        let (parent, name) = client.parent(&dir).await?;
        match client.call(format!("rmdir {dir}"), client.fs.rmdir(parent.inode, &name)).await {
            // A late removal may have been skipped.
            Err(_) if client.session() != session => break,
            result => result?,
        }
    }
    Ok(())
}
