//! `ebb page`: prints the link to the cluster's web page. The link has a token in the URL's
//! fragment, which browsers don't send to servers.
//!
//! An operator has the cluster key, and no token. So this command makes a special *page token* for
//! an operator's link. A page token is marked by `revocation_epoch` 0, a value that no real user's
//! token has. Only the web page accepts a page token, and the operator needs no entry in the user
//! table (R130).

use ebb_cli::clock::now_s;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_controller::{ClusterDir, process};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_rpc::Credential;
use ebb_values::parse_period_s;
use std::net::{Ipv4Addr, SocketAddr};

/// Lifetime in seconds of the token in the web page link that `ebb up` prints.
const LINK_VALIDITY_S: u64 = 7 * 86_400;

/// Arguments of `ebb page`.
#[derive(clap::Args, Debug)]
pub(crate) struct WebPageLinkArgs {
    /// URL of the cluster's web page; default: the local cluster's page
    #[arg(long, env = "EBB_PAGE", hide_env_values = true, value_name = "URL")]
    url: Option<String>,
    /// How long the link works, such as 15m, 8h or 30d
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = parse_period_s)]
    seconds: u64,
}

pub(crate) fn is_operator_web_page_token(claims: &Claims) -> bool {
    claims.revocation_epoch == 0
}

fn operator_web_page_token(key: &ClusterKey) -> Token {
    Token::new(key, ebb_rpc::tls::public_key(key), "operator", 0)
}

fn link_with_expiring_token(url: &str, token: Token, seconds: u64) -> Result<String, CliError> {
    let token = token.with_caveat(Caveat::Until(now_s().saturating_add(seconds)));
    let token = token.map_err(CliError::usage)?;
    Ok(format!("{}/#token={}", url.trim_end_matches('/'), token.to_text()))
}

/// Returns the URL at which a browser on this machine reaches the local cluster's web page.
fn local_web_page_url(cluster_dir: &ClusterDir) -> Result<String, CliError> {
    if cluster_dir.load_config()?.tuning.web_page_address(0).is_none() {
        return Err(CliError::usage(
            "this cluster has no page, because its settings say page = \"\" or gateway = \"\": \
             `ebb top` shows the same",
        ));
    }
    // Read the port from `gateway.ready`, the file in which the gateway reports its addresses once
    // it serves. The configuration may be outdated: the gateway may have just chosen the port, and
    // the controller saves the port only a moment later.
    let ready = std::fs::read(cluster_dir.path_in_run_dir("gateway.ready")).unwrap_or_default();
    let ready: serde_json::Value = serde_json::from_slice(&ready).unwrap_or_default();
    let address = ready["page"].as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    let mut address = address
        .filter(|_| process::running_pid(cluster_dir, "gateway").is_some())
        .ok_or_else(|| CliError::no_cluster("the page is not running: `ebb up`"))?;
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    Ok(format!("http://{address}"))
}

/// Returns the operator's link to the web page, which `ebb up` prints. `None`: the cluster has no
/// web page, the page is not running, or the cluster key can't be read.
pub(crate) fn operator_web_page_link(cluster_dir: &ClusterDir) -> Option<String> {
    link_with_expiring_token(
        &local_web_page_url(cluster_dir).ok()?,
        operator_web_page_token(&cluster_dir.load_cluster_key().ok()?),
        LINK_VALIDITY_S,
    )
    .ok()
}

/// Runs the command `ebb page`.
pub(crate) fn print_web_page_link(
    cli: &GlobalOptions,
    args: &WebPageLinkArgs,
) -> Result<(), CliError> {
    let credential = match find::read_user_token(cli)? {
        Some(token) => token,
        None => find::meta_addresses_and_credential(cli)?.1,
    };
    let url = match args.url.as_deref().filter(|url| !url.is_empty()) {
        Some(url) if url.starts_with("http://") || url.starts_with("https://") => url.to_owned(),
        None if cli.cluster.is_none() => local_web_page_url(&find::local_cluster_dir(cli)?)?,
        _ => {
            return Err(CliError::usage(
                "give the page's address with --url or EBB_PAGE: http://HOST:PORT or https://HOST",
            ));
        }
    };
    let token = match &credential {
        Credential::Key(key) => operator_web_page_token(key),
        other => other.token().cloned().ok_or_else(|| CliError::usage("give a token"))?,
    };
    let link = link_with_expiring_token(&url, token, args.seconds)?;
    if cli.json {
        output::print_json(&serde_json::json!({ "page": link }))
    } else {
        output::print_line(&link)
    }
}
