//! Refuses an `ebb://` URL that begins with the bucket's name, as an `s3://` URL does. A write to
//! it would create a directory with that name, and so go to the wrong key.

use crate::failure::{CallError, Result};
use ebbtide::{Client, ErrorKind};

/// Fails if `path` begins with the name in `bucket_url`, unless the root has an entry of that name.
pub(crate) async fn check_url_path(client: &Client, bucket_url: &str, path: &str) -> Result<()> {
    let root = bucket_url.split_once("://").map_or(bucket_url, |(_, root)| root).trim_matches('/');
    let (name, path) = (first_component(root), path.trim_start_matches('/'));
    if first_component(path) != name {
        return Ok(());
    }
    match client.stat(name).await {
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        Err(e) if e.kind() == ErrorKind::Unavailable => return Err(e.into()),
        _ => return Ok(()),
    }
    let advice = match path.strip_prefix(root) {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            format!("use ebb://{}", rest.trim_start_matches('/'))
        }
        _ => format!("ebb://PATH means {}/PATH", bucket_url.trim_end_matches('/')),
    };
    Err(CallError::Value(format!(
        "ebb://{path}: these URLs don't name the bucket: {advice}. If you mean a directory \
         {name:?}, create it first: ebbtide.Client().create_dir({name:?})"
    )))
}

fn first_component(path: &str) -> &str {
    path.split_once('/').map_or(path, |(first, _)| first)
}
