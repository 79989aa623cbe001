//! Compares the credentials in the shell of `ebb up` with those that the servers need, or have.

use super::local::is_controller_running;
use ebb_cli::exit::CliError;
use ebb_cli::find::has_aws_key_of_gateway;
use ebb_cli::output;
use ebb_controller::layout::{ClusterConfig, ClusterDir};
use ebb_controller::{process, program};
use std::collections::BTreeMap;
use std::ffi::OsString;

/// The variables that choose the servers' identity. A running process never gets new values.
const CREDENTIAL_VARIABLES: [&str; 16] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CONFIG_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "AZURE_STORAGE_KEY",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_SAS_TOKEN",
    "AZURE_TENANT_ID",
    "AZURE_CLIENT_ID",
    "AZURE_CLIENT_SECRET",
    "AZURE_FEDERATED_TOKEN_FILE",
];

/// Refuses to start servers in a shell whose AWS variables come from `ebb env`. Those credentials
/// are for the gateway, but the servers would use them for the S3 bucket.
pub(super) fn ensure_aws_env_not_for_gateway(
    bucket: Option<&str>,
    cluster_dir: &ClusterDir,
) -> Result<(), CliError> {
    let configured = || cluster_dir.load_config().ok().filter(|c| !c.embedded_s3).map(|c| c.bucket);
    if bucket.map(str::to_owned).or_else(configured).is_some_and(|url| url.starts_with("s3://"))
        && has_aws_key_of_gateway()
        && !is_controller_running(cluster_dir)
    {
        return Err(CliError::usage(
            "the AWS_ variables are those of `ebb env`, but the servers need those of the bucket: run `ebb up` in another shell",
        ));
    }
    Ok(())
}

/// Says how the running servers get this shell's credentials, if they have other ones.
pub(super) fn warn_if_servers_have_others(cluster_dir: &ClusterDir, config: &ClusterConfig) {
    let controller = process::running_pid(cluster_dir, "controller");
    let Some(theirs) = controller.and_then(program::environment_of) else { return };
    let theirs = BTreeMap::from_iter(theirs);
    let is_new = |name: &&str| {
        let ours = std::env::var_os(name).filter(|value| !value.is_empty());
        ours.is_some_and(|ours| theirs.get(&OsString::from(name)) != Some(&ours))
    };
    let names = Vec::from_iter(CREDENTIAL_VARIABLES.into_iter().filter(is_new));
    if !names.is_empty() && !config.embedded_s3 && !has_aws_key_of_gateway() {
        output::print_note(&format!(
            "warning: the running servers don't have this shell's {}. To give them these, run \
             `ebb down --keep`, then `ebb up`; no data is lost",
            names.join(", ")
        ));
    }
}
