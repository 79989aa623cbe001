//! Finds the cluster that a command should talk to. That is the cluster at
//! `--cluster`/`EBB_CLUSTER`, reached with a key file or a token, or else the local cluster in
//! `--dir`/`EBB_DIR` (default `~/.ebb`). Without any of these, it is the cluster of the servers
//! that are configured on this machine.

use super::exit::CliError;
use super::target::GlobalOptions;
use ebb_bucket::{BucketConfig, StoreKind};
use ebb_controller::{ClusterDir, ControllerError, process};
use ebb_dataplane_protocol::auth::CallerRole;
use ebb_dataplane_protocol::token::Token;
use ebb_gateway::S3Credentials;
use ebb_rpc::{CallerIdentity, Credential, MetaClient};
use ebb_values::{expand_home, read_small_file};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

/// The default paths of the servers' configuration files (docs/run/OPERATIONS.md).
pub const SERVER_CONFIG_FILES: [&str; 2] = ["/etc/ebb/meta.toml", "/etc/ebb/data.toml"];

/// Points `target` to the cluster of [`SERVER_CONFIG_FILES`], if it names no cluster, and the user
/// has none in `~/.ebb`. The servers' key is used unless the user gives a key or a token.
pub fn default_to_servers_of_this_machine(target: &mut GlobalOptions) {
    let has_local_cluster = || local_cluster_dir(target).is_ok_and(|dir| dir.has_cluster_config());
    if target.cluster.is_some() || target.dir.is_some() || has_local_cluster() {
        return;
    }
    let (mut addresses, mut key_file) = (BTreeSet::new(), None);
    for text in SERVER_CONFIG_FILES.iter().filter_map(|file| read_small_file(file).ok()) {
        // Only the servers' environment has the values of variables.
        let lines = Vec::from_iter(text.lines().filter(|line| !line.contains("${")));
        let Ok(config) = lines.join("\n").parse::<toml::Table>() else { continue };
        addresses.extend(meta_addresses_in_server_config(&config));
        key_file = key_file.or(config.get("key_file").and_then(|v| v.as_str()).map(expand_home));
    }
    if !addresses.is_empty() {
        target.cluster = Some(Vec::from_iter(addresses).join(","));
        target.key_file = target.key_file.take().or(key_file);
    }
}

/// Returns the addresses of metadata servers that a `meta.toml` or a `data.toml` names.
fn meta_addresses_in_server_config(config: &toml::Table) -> Vec<String> {
    let lists = ["meta", "servers"].into_iter().filter_map(|key| config.get(key)?.as_array());
    let members = config.get("members").and_then(toml::Value::as_table);
    let is_meta_server = config.contains_key("bucket");
    let own = config.get("advertise").or(config.get("listen")).filter(|_| is_meta_server);
    let all = lists.flatten().chain(members.into_iter().flat_map(toml::Table::values)).chain(own);
    all.filter_map(|address| Some(address.as_str()?.to_owned())).collect()
}

/// Returns the local cluster's directory: `--dir`, or else `~/.ebb`.
pub fn local_cluster_dir(target: &GlobalOptions) -> Result<ClusterDir, CliError> {
    let dir = match &target.dir {
        Some(dir) => dir.clone(),
        // During boot HOME isn't set; then `home_dir` asks the user database.
        None => std::env::home_dir()
            .ok_or_else(|| CliError::usage("no cluster directory: use --dir DIR, or set HOME"))?
            .join(".ebb"),
    };
    let dir = std::path::absolute(&dir).map_err(|e| CliError::usage_at_path(&dir, e))?;
    Ok(ClusterDir::new(dir))
}

/// Reads the user's access token from `--token-file`, or else from the variable `EBB_TOKEN`.
pub fn read_user_token(target: &GlobalOptions) -> Result<Option<Credential>, CliError> {
    if let Some(file) = &target.token_file {
        return Credential::from_token_file(file).map(Some).map_err(CliError::no_cluster);
    }
    let Some(text) = std::env::var_os("EBB_TOKEN").filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let token = Token::parse(&text.to_string_lossy());
    token.map(|t| Some(t.into())).map_err(|e| CliError::no_cluster(format!("EBB_TOKEN: {e}")))
}

/// Returns the name of the user whose token [`read_user_token`] finds.
pub fn user_of_token(target: &GlobalOptions) -> Result<Option<String>, CliError> {
    Ok(read_user_token(target)?.and_then(|c| Some(c.token()?.claims().user.clone())))
}

/// Whether this shell's AWS variables come from `ebb env`, and so are not for a bucket.
pub fn has_aws_key_of_gateway() -> bool {
    std::env::var("AWS_ACCESS_KEY_ID").is_ok_and(|key| ebb_gateway::is_gateway_access_key(&key))
}

/// Whether this process would send a gateway's access key to `bucket`.
pub fn would_use_gateway_key_for(bucket: &BucketConfig) -> bool {
    bucket.store == StoreKind::S3 && bucket.credentials.is_none() && has_aws_key_of_gateway()
}

/// The addresses of the metadata servers, and the credential: the token if there is one, else the
/// cluster key.
pub fn meta_addresses_and_credential(
    target: &GlobalOptions,
) -> Result<(Vec<String>, Credential), CliError> {
    let cluster_dir = local_cluster_dir(target)?;
    let addresses = match &target.cluster {
        Some(list) => {
            list.split(',').map(|a| a.trim().to_owned()).filter(|a| !a.is_empty()).collect()
        }
        None => local_meta_addresses(&cluster_dir)?,
    };
    if addresses.is_empty() {
        return Err(CliError::usage("--cluster has no address: use HOST:PORT"));
    }
    if let Some(token) = read_user_token(target)? {
        return Ok((addresses, token));
    }
    let key = match &target.key_file {
        Some(path) => ebb_rpc::read_key_file(path)
            .map_err(|e| CliError::no_cluster(format!("key file {}: {e}", path.display())))?,
        None => cluster_dir.load_cluster_key().map_err(|e| {
            as_permission_denied_error(&e).unwrap_or_else(|| {
                CliError::no_cluster(format!(
                    "{e}; give a token in EBB_TOKEN, or the cluster's key with --key-file"
                ))
            })
        })?,
    };
    Ok((addresses, key.into()))
}

/// Returns the metadata servers' addresses and the cluster key of the local cluster in `dir`.
pub fn local_meta_addresses_and_key(dir: &Path) -> Result<(Vec<String>, Credential), CliError> {
    let dir = std::path::absolute(dir).map_err(|e| CliError::usage_at_path(dir, e))?;
    let cluster_dir = ClusterDir::new(dir);
    let addresses = local_meta_addresses(&cluster_dir)?;
    let key = cluster_dir.load_cluster_key().map_err(CliError::no_cluster)?;
    Ok((addresses, key.into()))
}

/// Addresses of the metadata servers of a running cluster on this machine.
fn local_meta_addresses(cluster_dir: &ClusterDir) -> Result<Vec<String>, CliError> {
    let dir = cluster_dir.dir().display();
    let exists = cluster_dir.config_path().try_exists();
    let exists =
        exists.map_err(ControllerError::wrap_io_error("look for", cluster_dir.config_path()));
    if !exists.map_err(|e| as_permission_denied_error(&e).unwrap_or_else(|| e.into()))? {
        let is_denied = |file: &&str| {
            std::fs::File::open(file)
                .is_err_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied)
        };
        if let Some(file) = SERVER_CONFIG_FILES.into_iter().find(is_denied) {
            return Err(CliError::no_cluster(format!(
                "there is no cluster in {dir}, and you may not read {file}: run this as root, or \
                 choose a cluster with --cluster or --dir"
            )));
        }
        return Err(CliError::no_cluster(format!(
            "there is no cluster in {dir}: start one with `ebb up`, or choose one with --dir or --cluster"
        )));
    }
    let endpoints = cluster_dir.load_endpoints().map_err(|e| {
        as_permission_denied_error(&e).unwrap_or_else(|| {
            CliError::no_cluster(format!(
                "the cluster in {dir} is not running: `ebb up --dir {dir}` starts it"
            ))
        })
    })?;
    Ok(endpoints.meta)
}

/// Returns an error with advice, if `e` says that this user may not read a file in the cluster's
/// directory.
fn as_permission_denied_error(e: &ControllerError) -> Option<CliError> {
    match e {
        ControllerError::File { path, source, .. }
            if source.kind() == std::io::ErrorKind::PermissionDenied =>
        {
            Some(CliError::no_cluster(format!(
                "you may not read {}: only the cluster's owner may. As another user, give its servers with \
                 --cluster, and a token in EBB_TOKEN",
                path.display()
            )))
        }
        _ => None,
    }
}

/// Returns a client of the metadata servers, for administrative calls.
pub fn admin_meta_client(target: &GlobalOptions) -> Result<MetaClient, CliError> {
    let (addresses, credential) = meta_addresses_and_credential(target)?;
    Ok(MetaClient::new(addresses, CallerIdentity::new(credential, CallerRole::Controller)))
}

/// The address of the gateway of a local cluster, for a client on this machine.
pub fn local_gateway_address(cluster_dir: &ClusterDir) -> Result<SocketAddr, CliError> {
    let config = cluster_dir.load_config()?;
    let Some(mut address) = config.tuning.gateway_address(config.gateway_port) else {
        return Err(CliError::usage(
            "this cluster's settings say gateway = \"\": `ebb env --bucket` is for the bucket itself",
        ));
    };
    if process::running_pid(cluster_dir, "controller").is_none() || address.port() == 0 {
        return Err(CliError::no_cluster("the gateway is not running: `ebb up`"));
    }
    if address.ip().is_unspecified() {
        address.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
    }
    Ok(address)
}

/// Returns the S3 credentials for the gateway. They are derived from the user's token if there is
/// one, and else from the cluster key.
pub fn gateway_s3_credentials(
    target: &GlobalOptions,
    cluster_dir: &ClusterDir,
) -> Result<S3Credentials, CliError> {
    let credential = match read_user_token(target)? {
        Some(token) => token,
        None if target.cluster.is_some() => meta_addresses_and_credential(target)?.1,
        None => cluster_dir.load_cluster_key()?.into(),
    };
    match &credential {
        Credential::Key(key) => Ok(S3Credentials::for_operator(key)),
        other => other
            .token()
            .map(S3Credentials::from_token)
            .ok_or_else(|| CliError::usage("give a token")),
    }
}
