//! Opens and closes the cluster session of a command that works on files, and finds the
//! subtrees that the command names.

use super::paths::Route;
use ebb_cli::exit::CliError;
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_client::{ChangeMode, ClientConfig, ClientError, Cluster, FileSystem, Subtree};

/// Connects to the cluster with a session for this command.
async fn connect(cli: &GlobalOptions, label_prefix: &str) -> Result<FileSystem, CliError> {
    let (addresses, credential) = find::meta_addresses_and_credential(cli)?;
    let label = format!("{label_prefix}, pid {}", std::process::id());
    let call_timeout = std::time::Duration::from_secs(30);
    let config =
        ClientConfig { call_timeout, change_mode: ChangeMode::Nowsync, ..ClientConfig::default() };
    let cluster = Cluster::connect(addresses, credential, &label, config).await?;
    Ok(FileSystem::new(&cluster))
}

/// Opens a session with the cluster, runs `work` in it, and closes the session, also after an
/// error.
pub(crate) async fn with_session<T>(
    cli: &GlobalOptions,
    work: impl AsyncFnOnce(&FileSystem) -> Result<T, CliError>,
) -> Result<T, CliError> {
    with_labelled_session(cli, "ebb command", work).await
}

/// Opens a session with the cluster, runs `work` in it, and closes the session, also after an
/// error. `ebb status --verbose` lists the session under `label_prefix` and the pid.
pub(crate) async fn with_labelled_session<T>(
    cli: &GlobalOptions,
    label_prefix: &str,
    work: impl AsyncFnOnce(&FileSystem) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let fs = connect(cli, label_prefix).await?;
    let result = work(&fs).await;
    let closed = fs.close().await;
    let value = result?;
    closed?;
    Ok(value)
}

/// A path argument without its prefix `ebb:`.
pub(crate) fn strip_ebb_prefix(path: &str) -> &[u8] {
    path.strip_prefix("ebb:").unwrap_or(path).as_bytes()
}

/// Returns a function that adds `path` to an error.
pub(crate) fn error_with_path(path: &str) -> impl Fn(ClientError) -> CliError + '_ {
    move |e| CliError::from(e).context(path)
}

/// Returns the subtrees that `paths` name. With a token, a directory above the user's volumes
/// stands for the volumes below it.
pub(crate) async fn subtrees_at(
    cli: &GlobalOptions,
    route: Route,
    paths: &[String],
) -> Result<Vec<Subtree>, CliError> {
    if route == Route::Mounts {
        return Ok(paths.iter().map(|path| ebb_fuse::subtree_in_mount(path.into())).collect());
    }
    with_session(cli, async |fs| {
        let mut found = Vec::new();
        for path in paths {
            found.extend(
                fs.subtrees_at(strip_ebb_prefix(path)).await.map_err(error_with_path(path))?,
            );
        }
        Ok(found)
    })
    .await
    .map_err(|e| match e.is_no_access() && !ebb_fuse::mounts().is_empty() {
        true => e.with_line(
            "`ebb du`, `flush` and `warm` need no key for a path in a mount, such as `.`",
        ),
        false => e,
    })
}
