//! `ebb env` prints the environment variables with which S3 tools reach the gateway, or the bucket
//! itself. `ebb login` gets a token from a gateway.

use clap::Args;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::ClusterDir;
use ebb_controller::layout::write_atomically;
use ebb_gateway::S3Credentials;
use std::path::PathBuf;

/// The command-line arguments of `ebb env`.
#[derive(Args, Debug)]
pub(crate) struct EnvArgs {
    /// Print the variables for direct access to the bucket, not through the gateway; the bucket
    /// shows a change only after it is flushed
    #[arg(long)]
    bucket: bool,
    /// URL of Ebbtide's S3 gateway; default: the local cluster's gateway
    #[arg(long, env = "EBB_GATEWAY", hide_env_values = true, value_name = "URL")]
    gateway: Option<String>,
}

/// The command-line arguments of `ebb login`.
#[derive(Args, Debug)]
pub(crate) struct LoginArgs {
    /// URL of an Ebbtide S3 gateway that trusts the OIDC provider
    #[arg(long, env = "EBB_GATEWAY", hide_env_values = true, value_name = "URL")]
    gateway: String,
    /// File with the JSON Web Token (JWT) from the OIDC provider
    #[arg(long, env = "AWS_WEB_IDENTITY_TOKEN_FILE", hide_env_values = true, value_name = "FILE")]
    #[arg(value_parser = ebb_cli::target::path_parser())]
    jwt_file: PathBuf,
}

type EnvVariables = Vec<(&'static str, String)>;

/// Runs the command `ebb env`.
pub(crate) fn env_command(cli: &GlobalOptions, args: &EnvArgs) -> Result<(), CliError> {
    let url = args.gateway.as_deref();
    let cluster_dir = find::local_cluster_dir(cli)?;
    let vars = if args.bucket {
        bucket_variables(&cluster_dir)?
    } else {
        gateway_variables(cli, &cluster_dir, url)?
    };
    if cli.json {
        let map: serde_json::Map<String, serde_json::Value> =
            vars.into_iter().map(|(k, v)| (k.to_owned(), v.into())).collect();
        return output::print_json(&map);
    }
    for (name, value) in vars {
        output::print_line(&format!("export {name}={value}"))?;
    }
    Ok(())
}

fn endpoint_variables(url: String) -> EnvVariables {
    // s5cmd reads S3_ENDPOINT_URL.
    vec![("AWS_ENDPOINT_URL", url.clone()), ("S3_ENDPOINT_URL", url)]
}

fn credential_variables(key: S3Credentials) -> EnvVariables {
    let region = ("AWS_REGION", "us-east-1".into());
    vec![
        ("AWS_ACCESS_KEY_ID", key.access_key_id),
        ("AWS_SECRET_ACCESS_KEY", key.secret_access_key),
        region,
    ]
}

fn bucket_variables(cluster_dir: &ClusterDir) -> Result<EnvVariables, CliError> {
    let config = cluster_dir.load_config()?;
    if !config.embedded_s3 {
        return Ok(config.endpoint.map(endpoint_variables).unwrap_or_default());
    }
    let url = cluster_dir.load_endpoints().ok().and_then(|e| e.s3);
    let url =
        url.ok_or_else(|| CliError::no_cluster("the embedded S3 server is not running: `ebb up`"))?;
    let key = S3Credentials {
        access_key_id: config.embedded_access_key,
        secret_access_key: config.embedded_secret_key,
    };
    Ok([endpoint_variables(url), credential_variables(key)].concat())
}

fn gateway_variables(
    cli: &GlobalOptions,
    cluster_dir: &ClusterDir,
    url: Option<&str>,
) -> Result<EnvVariables, CliError> {
    let url = match url {
        Some(url) => url.trim_end_matches('/').to_owned(),
        None if cli.cluster.is_none() => {
            format!("http://{}", find::local_gateway_address(cluster_dir)?)
        }
        None => {
            return Err(CliError::usage("give the gateway's URL with --gateway or EBB_GATEWAY"));
        }
    };
    // A shell evaluates the output, so the URL must have no special characters.
    let is_plain =
        |host: &str| host.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_:[]".contains(&b));
    let Some((scheme @ ("http" | "https"), host)) =
        url.split_once("://").filter(|(_, h)| is_plain(h))
    else {
        return Err(CliError::usage("--gateway is http://HOST:PORT or https://HOST:PORT"));
    };
    // Give DuckDB `localhost` instead of 127.0.0.1: DuckDB prepends the bucket to the host name
    // (virtual-hosted style), which fails for an IP address, and no variable changes that.
    let duckdb_endpoint =
        host.strip_prefix("127.0.0.1:").map_or(host.into(), |port| format!("localhost:{port}"));
    let tool_variables = [
        ("AWS_DEFAULT_REGION", "us-east-1"),
        // The crate object_store, which polars and obstore use, refuses plain HTTP without this
        // variable.
        ("AWS_ALLOW_HTTP", "true"),
        ("DUCKDB_S3_ENDPOINT", &duckdb_endpoint),
        ("DUCKDB_S3_USE_SSL", if scheme == "http" { "false" } else { "true" }),
        // These variables define an rclone remote with the name `ebb:`.
        ("RCLONE_CONFIG_EBB_TYPE", "s3"),
        ("RCLONE_CONFIG_EBB_PROVIDER", "Other"),
        ("RCLONE_CONFIG_EBB_ENV_AUTH", "true"),
        ("RCLONE_CONFIG_EBB_ENDPOINT", &url),
    ];
    let tool_variables = tool_variables.map(|(name, value)| (name, value.to_owned())).to_vec();
    Ok([
        endpoint_variables(url),
        credential_variables(find::gateway_s3_credentials(cli, cluster_dir)?),
        tool_variables,
    ]
    .concat())
}

/// Runs the command `ebb login`.
pub(crate) async fn login_command(cli: &GlobalOptions, args: &LoginArgs) -> Result<(), CliError> {
    let LoginArgs { gateway: url, jwt_file } = args;
    let file = cli.token_file.as_ref().and_then(|file| std::path::absolute(file).ok());
    let file = file.ok_or_else(|| {
        CliError::usage("say where the token goes: --token-file, or EBB_TOKEN_FILE")
    })?;
    let jwt = ebb_values::read_small_file(jwt_file);
    let jwt = jwt.map_err(|e| CliError::usage_at_path(jwt_file, e))?;
    let token = ebb_gateway::log_in(url, &jwt).await;
    let token = token.map_err(|why| CliError::new(format!("{url}: {why}")))?;
    write_atomically(&file, format!("{}\n", token.to_text()).as_bytes())?;
    let (user, until) = (&token.claims().user, token.claims().expires_at_unix_s());
    if cli.json {
        return output::print_json(&serde_json::json!({ "user": user, "until": until }));
    }
    output::print_line(&format!("the token of {user} is in {}", file.display()))
}
