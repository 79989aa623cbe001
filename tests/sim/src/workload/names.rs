//! Contended names: several clients change and read the same few names at the same moment.

use super::client::{Client, WRITE};
use crate::oracles::history::TreeHistory;
use crate::oracles::receipt::QueuedChanges;
use crate::os::{self, pick, rng};
use ebb_client::{FileOwner, InodeId, OpenFlags, Result};
use ebb_history::client::{CallResult, call, failed, opened};
use ebb_history::history::{Answer, Kind, Name, Operation};
use ebb_history::tree::{EXCHANGE, NOREPLACE};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::rc::Rc;

const NAMES_PER_DIR: u16 = 4;
/// Calls go to this many of the newest inodes of each kind. Older ones are mostly removed.
const RECENT_INODES_MAX: usize = 4;
/// The clients with the key visit Ada's volume in every other period of this many seconds.
const VOLUME_PERIOD_S: u64 = 5;

pub(super) async fn round(client: &Rc<Client>) -> Result<()> {
    let tree = current_tree(client).await?;
    for _ in 0..rng().random_range(2..8) {
        let operation = draw_operation(client, &tree);
        let answer = execute(client, &tree, operation).await?;
        // A directory that one client fills gets delegated to that client.
        if let (Operation::Mkdir { .. }, Some(Answer::Seen(dir))) = (operation, answer) {
            for _ in 0..pick(&[0, 0, 6]) {
                let (parent, name) = (dir.inode, draw_name());
                let remove = Operation::Unlink { parent, name };
                let operation =
                    pick(&[make(client, parent, name), make(client, parent, name), remove]);
                execute(client, &tree, operation).await?;
            }
        }
    }
    Ok(())
}

/// Lists each directory of each tree, so that the histories end with the final state.
pub(super) async fn list_all(client: &Rc<Client>) -> Result<()> {
    let trees = client.shared.histories.borrow().clone();
    for (tree, _) in trees {
        let mut dirs = tree.roots.to_vec();
        while let Some(inode) = dirs.pop() {
            if let Some(Answer::Names(names)) =
                execute(client, &tree, Operation::List { inode }).await?
            {
                let below = names.iter().filter(|(_, seen)| seen.kind == Kind::Directory);
                dirs.extend(below.map(|(_, seen)| seen.inode));
            }
        }
    }
    Ok(())
}

/// Returns the tree in which the clients meet now, and makes a new one if it is used up.
async fn current_tree(client: &Rc<Client>) -> Result<Rc<TreeHistory>> {
    let shared = &client.shared;
    let is_volumes_turn = (os::now().as_secs() / VOLUME_PERIOD_S).is_multiple_of(2);
    let is_common = client.plan.user.is_some() || shared.plan.has_user("ada") && is_volumes_turn;
    let newest = shared.histories.borrow().iter().rfind(|(_, at)| *at == is_common).cloned();
    if let Some((tree, _)) = newest.filter(|(tree, _)| tree.has_room()) {
        return Ok(tree);
    }
    let (tops, mut roots) = (&shared.tops, [0; 2]);
    let tops = if is_common { [&tops.common; 2] } else { [&tops.first, &tops.last] };
    for (root, top) in roots.iter_mut().zip(tops) {
        *root = client.mkdir(&format!("{top}/names/{}", shared.new_number())).await?.inode.0;
    }
    client.call("sync", client.fs.sync_queued_changes()).await?;
    let tree = TreeHistory::new(roots);
    shared.histories.borrow_mut().push((Rc::clone(&tree), is_common));
    Ok(tree)
}

fn draw_name() -> Name {
    Name(rng().random_range(0..NAMES_PER_DIR))
}

/// Returns the operation that makes a file. The history names files by their inode numbers, which
/// an eviction changes. So a run with evictions gets a directory instead.
fn make(client: &Client, parent: u64, name: Name) -> Operation {
    match client.shared.evicts_inodes() {
        true => Operation::Mkdir { parent, name },
        false => Operation::Create { parent, name, exclusive: rng().random_ratio(2, 3) },
    }
}

fn draw_operation(client: &Client, tree: &TreeHistory) -> Operation {
    let recent = |kind| {
        let known = tree.known_inodes(kind);
        known[known.len().saturating_sub(RECENT_INODES_MAX)..].choose(&mut rng()).copied()
    };
    let dir = || match recent(Kind::Directory) {
        Some(made) if rng().random_ratio(1, 4) => made,
        _ => pick(&tree.roots),
    };
    let (parent, name, has_nodes) = (dir(), draw_name(), client.shared.has_data_nodes());
    match (rng().random_range(0..24), recent(Kind::File)) {
        (0..4, _) => make(client, parent, name),
        (4..6, _) => Operation::Mkdir { parent, name },
        (6..8, _) if !client.shared.evicts_inodes() => Operation::Unlink { parent, name },
        (6..9, _) => Operation::Rmdir { parent, name },
        (9..14, _) => {
            let flags = pick(&[0, 0, 0, NOREPLACE, EXCHANGE]);
            Operation::Rename { parent, name, new_parent: dir(), new_name: draw_name(), flags }
        }
        (14, Some(inode)) => Operation::Link { inode, parent, name },
        (15, Some(inode)) if has_nodes => {
            Operation::Truncate { inode, size: rng().random_range(0..20_000) }
        }
        (16, Some(inode)) if has_nodes => {
            Operation::Write { inode, end: rng().random_range(1..20_000) }
        }
        (17..19, Some(inode)) => Operation::Stat { inode },
        (19..22, _) => Operation::List { inode: parent },
        _ => Operation::Lookup { parent, name },
    }
}

/// Carries out an operation, and records it. Fails only if the operation has no answer.
async fn execute(
    client: &Rc<Client>,
    tree: &TreeHistory,
    operation: Operation,
) -> Result<Option<Answer>> {
    let (number, session) = (tree.begin(operation), client.session());
    let mut queued = None;
    let calls = async {
        let (fs, mut answer) = (&client.fs, Answer::Done);
        let (file, written) = match operation {
            Operation::Create { parent, name, exclusive } => {
                let flags = OpenFlags { write: client.shared.has_data_nodes(), exclusive, ..WRITE };
                let (name, owner) = (name.to_string(), FileOwner::default());
                let file = fs.create(InodeId(parent), name.as_bytes(), 0o644, owner, flags).await?;
                (answer, queued) = (opened(&file.attr, file.created), client.queued_changes());
                (file.handle, Ok(()))
            }
            Operation::Write { inode, end } => {
                let file = fs.open(InodeId(inode), WRITE).await?.handle;
                (file, fs.write(file, end - 1, b"x").await)
            }
            _ => return call(fs, operation).await.map(Ok),
        };
        // An error after the open is no answer to the operation.
        Ok(written.and(fs.release(file).await).map(|()| answer))
    };
    let (result, error) = match client.call(format!("{operation:?}"), calls).await {
        Ok(Ok(answer)) => (CallResult::Answer(answer), None),
        Ok(Err(error)) => (CallResult::Unclear(error.to_string()), Some(error)),
        Err(error) => match failed(&error) {
            unclear @ CallResult::Unclear(_) => (unclear, Some(error)),
            result => (result, None),
        },
    };
    let answer = if let CallResult::Answer(answer) = &result { Some(answer.clone()) } else { None };
    let is_late_create = queued.is_some() && client.session() != session;
    let queued = match is_late_create {
        true => Some(Rc::new(QueuedChanges::default())),
        false => client.queued_changes().or(queued),
    };
    tree.end(number, result, queued);
    error.map_or(Ok(answer), Err)
}
