//! `ebb page`: prints the link to the cluster's web page. The link has a token in the URL's
//! fragment, which browsers don't send to servers.
//!
//! An operator has the cluster key, and no token. So an operator's link gets a *page token*: a
//! token with the epoch 0, which no real user has. Only the web page accepts a page token, and it
//! needs no entry in the user table (R130).

use ebb_cli::clock::now_s;
use ebb_cli::exit::CliError;
use ebb_cli::target::{Target, parse_seconds};
use ebb_cli::{find, output};
use ebb_controller::{Layout, process};
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_dataplane_protocol::token::{Caveat, Claims, Token};
use ebb_rpc::Credential;
use std::net::{Ipv4Addr, SocketAddr};

/// Number of seconds for which the link to the web page that `ebb up` prints is valid.
const LINK_VALIDITY_S: u64 = 7 * 86_400;

/// Arguments of `ebb page`.
#[derive(clap::Args, Debug)]
pub(crate) struct PageLinkArgs {
    /// The page's address; default: that of the cluster in --dir
    #[arg(long, env = "EBB_PAGE", hide_env_values = true, value_name = "URL")]
    url: Option<String>,
    /// How long the link works, such as 15m, 8h or 30d
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = parse_seconds)]
    seconds: u64,
}

pub(crate) fn is_page_token(claims: &Claims) -> bool {
    claims.epoch == 0
}

fn page_token(key: &ClusterKey) -> Token {
    Token::new(key, ebb_rpc::tls::public_key(key), "operator", 0)
}

fn link_with_expiring_token(url: &str, token: Token, seconds: u64) -> Result<String, CliError> {
    let token = token.with_caveat(Caveat::Until(now_s().saturating_add(seconds)));
    let token = token.map_err(|e| CliError::usage(e.to_string()))?;
    Ok(format!("{}/#token={}", url.trim_end_matches('/'), token.text()))
}

/// The address of the page of a local cluster, for a browser on this machine.
fn local_url(layout: &Layout) -> Result<String, CliError> {
    if layout.load()?.tuning.page_address(0).is_none() {
        return Err(CliError::usage(
            "this cluster has no page, because its settings say page = \"\" or gateway = \"\": \
             `ebb top` shows the same",
        ));
    }
    // Read the port from the gateway's ready file, not from the configuration: the gateway may have
    // just chosen the port, and the controller stores it only a moment later.
    let ready = std::fs::read(layout.run("gateway.ready")).unwrap_or_default();
    let ready: serde_json::Value = serde_json::from_slice(&ready).unwrap_or_default();
    let address = ready["page"].as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    let mut address = address
        .filter(|_| process::running_pid(layout, "gateway").is_some())
        .ok_or_else(|| CliError::no_cluster("the page is not running: `ebb up`"))?;
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    Ok(format!("http://{address}"))
}

/// Returns the operator's link to the web page, which `ebb up` prints. `None`: the cluster has no
/// web page.
pub(crate) fn operator_link(layout: &Layout) -> Option<String> {
    link_with_expiring_token(
        &local_url(layout).ok()?,
        page_token(&layout.load_key().ok()?),
        LINK_VALIDITY_S,
    )
    .ok()
}

/// Runs the command `ebb page`.
pub(crate) fn print(cli: &Target, args: &PageLinkArgs) -> Result<(), CliError> {
    let credential = match find::token(cli)? {
        Some(token) => token,
        None => find::cluster(cli)?.1,
    };
    let url = match args.url.as_deref().filter(|url| !url.is_empty()) {
        Some(url) if url.starts_with("http://") || url.starts_with("https://") => url.to_owned(),
        None if cli.cluster.is_none() => local_url(&find::layout(cli)?)?,
        _ => {
            return Err(CliError::usage(
                "give the page's address with --url or EBB_PAGE: http://HOST:PORT or https://HOST",
            ));
        }
    };
    let token = match &credential {
        Credential::Key(key) => page_token(key),
        other => other.token().cloned().ok_or_else(|| CliError::usage("give a token"))?,
    };
    let link = link_with_expiring_token(&url, token, args.seconds)?;
    if cli.json { output::json(&serde_json::json!({ "page": link })) } else { output::line(&link) }
}
