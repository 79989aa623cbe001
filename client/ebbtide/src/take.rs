//! Implements [`Client::get_and_delete`], which renames, reads and unlinks a file. A spawned task
//! does these steps, so that they are completed or undone even if the caller is cancelled.

use crate::client::{Client, WriteOptions, random_u64};
use crate::{Error, ErrorKind, Result};
use bytes::Bytes;
use ebb_client::ClientError;
use ebb_metaplane_protocol::FsError;
use ebb_metaplane_protocol::op::RENAME_NOREPLACE;
use std::sync::Arc;
use tokio::sync::oneshot;

/// What the task of `get_and_delete` sends to its caller: the file's content, and a channel on
/// which the caller confirms that it has received the content.
type FileContentAndAckSender = Result<(Bytes, oneshot::Sender<()>)>;

impl Client {
    /// Returns a file's content, and removes the file. If several callers do this at once, one gets
    /// the content, and the others get [`ErrorKind::NotFound`].
    ///
    /// If the call is cancelled, the file is back a moment later, unless a new file has its name by
    /// then. If this process dies meanwhile, the file may be left beside its old name, as
    /// `.taken-…`.
    pub async fn get_and_delete(&self, path: &str) -> Result<Bytes> {
        self.fs()?;
        let running = Arc::clone(&self.0.client_shutdown_lock).read_owned().await;
        let (client, owned) = (self.clone(), path.to_owned());
        let (caller, taken) = oneshot::channel();
        self.0.runtime.spawn(async move {
            client.run_get_and_delete_task(&owned, caller).await;
            drop(running);
        });
        let ended = |_| Error::new(ErrorKind::Other, format!("{path}: the runtime has ended"));
        let (content, confirm) = taken.await.map_err(ended)??;
        let _ = confirm.send(());
        Ok(content)
    }

    async fn run_get_and_delete_task(
        &self,
        path: &str,
        caller: oneshot::Sender<FileContentAndAckSender>,
    ) {
        let content = match self.rename_read_and_unlink_file(path, &caller).await {
            Ok(content) => content,
            Err(e) => return drop(caller.send(Err(e))),
        };
        let (confirm, confirmed) = oneshot::channel();
        drop(caller.send(Ok((content.clone(), confirm))));
        if confirmed.await.is_ok() {
            return;
        }
        // The caller was cancelled after the file was unlinked, and never got the content. So the
        // file is put back.
        let how = WriteOptions { if_absent: true, ..WriteOptions::default() };
        if let Err(e) = self.put_with(path, content, how).await {
            tracing::warn!(path, error = %e, "cannot put a file back after a cancelled take");
        }
    }

    async fn rename_read_and_unlink_file(
        &self,
        path: &str,
        caller: &oneshot::Sender<FileContentAndAckSender>,
    ) -> Result<Bytes> {
        let (fs, with_path) = (self.fs()?, Error::map_client_error(path));
        let (dir, name) = fs.resolve_parent(path.as_bytes()).await.map_err(&with_path)?;
        let (dir, taken) = (dir.inode, format!(".taken-{:016x}", random_u64()?).into_bytes());
        let renamed = fs.rename(dir, &name, dir, &taken, RENAME_NOREPLACE).await;
        fs.enoent_if_dir_removed(&[dir], renamed).await.map_err(&with_path)?;
        let content = async { fs.read_file_by_inode(&fs.lookup(dir, &taken).await?).await };
        let error = match content.await {
            Ok(_) if caller.is_closed() => ClientError::Interrupted,
            Ok(content) => {
                return fs.unlink(dir, &taken).await.map(|()| content).map_err(with_path);
            }
            Err(e) => e,
        };
        let back = match fs.rename(dir, &taken, dir, &name, RENAME_NOREPLACE).await {
            // `get_and_delete` was cancelled after it had renamed the file to a temporary name. The
            // rename can't be undone, because a new file has the old name now. Delete the old file:
            // the new file would have replaced it anyway.
            Err(ClientError::Fs(FsError::Exists)) if matches!(error, ClientError::Interrupted) => {
                fs.unlink(dir, &taken).await
            }
            back => back,
        };
        if let Err(e) = back {
            let taken = String::from_utf8_lossy(&taken);
            tracing::warn!(path, %taken, error = %e, "cannot give a file its name back");
        }
        Err(with_path(error))
    }
}
