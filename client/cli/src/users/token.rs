//! `ebb token`: makes, narrows, shows, lists and revokes tokens (docs/run/USERS.md).

use super::limit::none_if_unlimited;
use super::volume::{fetch_volumes, parse_volume_path};
use clap::{Args, Subcommand};
use ebb_cli::admin::send_admin_call;
use ebb_cli::clock::now_s;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_dataplane_protocol::token::{Caveat, MACHINE_ID_PREFIX, Token, is_token_id};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::user_table::{TokenStatus, UserTableChange, VolumeStatus};
use ebb_rpc::MetaClient;
use ebb_values::parse_period_s;

/// The subcommands of `ebb token`.
#[derive(Subcommand, Debug)]
pub(crate) enum TokenCommand {
    /// Print a token for a user
    Create {
        /// User to make the token for; default: the user of your own token if you use one, else the
        /// owner of the first --volume
        #[arg(long, value_name = "USER")]
        user: Option<String>,
        #[command(flatten)]
        caveats: TokenRestrictionArgs,
    },
    /// Print your token, restricted; needs no cluster
    Narrow(TokenRestrictionArgs),
    /// Show what your token says; needs no cluster
    Show,
    /// List the tokens that clients use, and the revoked ones
    List,
    /// End one token, and all that were narrowed from it
    Revoke {
        /// The token's id, as `ebb token list` and `ebb token show` print it
        id: String,
        /// Make the token valid again
        #[arg(long)]
        undo: bool,
    },
}

/// Restrictions of a token.
#[derive(Args, Debug)]
pub(crate) struct TokenRestrictionArgs {
    /// Restrict the token to this volume; may be repeated. Use /.ebb/jobs for the user's jobs
    #[arg(long, value_name = "PATH", value_parser = parse_volume_path)]
    pub volume: Vec<String>,
    /// Restrict the token to reading
    #[arg(long)]
    pub read_only: bool,
    /// How long the token is valid, such as 15m, 8h or 30d; default: no added time limit
    #[arg(long = "for", value_name = "TIME", value_parser = parse_period_s)]
    pub seconds: Option<u64>,
}

/// Runs the command `ebb token`.
pub(crate) async fn token_command(
    cli: &GlobalOptions,
    subcommand: &TokenCommand,
) -> Result<(), CliError> {
    let token = match subcommand {
        TokenCommand::Create { user, caveats } => restrict_token(
            fetch_token_for_user(cli, user.as_deref(), &caveats.volume).await?,
            caveats,
        )?,
        TokenCommand::Narrow(caveats) => restrict_token(read_callers_token(cli)?, caveats)?,
        TokenCommand::Show => return print_token_claims(cli, &read_callers_token(cli)?),
        TokenCommand::List => return print_tokens(cli).await,
        TokenCommand::Revoke { id, undo } => return revoke_token(cli, id, *undo).await,
    };
    match cli.json {
        true => output::print_json(
            &serde_json::json!({ "token": token.to_text(), "id": token.claims().id() }),
        ),
        false => output::print_line(&token.to_text()),
    }
}

async fn fetch_tokens(meta: &MetaClient) -> Result<Vec<TokenStatus>, CliError> {
    Ok(send_admin_call(meta, AdminCall::Tokens(())).await?.into_tokens()?)
}

async fn print_tokens(cli: &GlobalOptions) -> Result<(), CliError> {
    let tokens = fetch_tokens(&find::admin_meta_client(cli)?).await?;
    if cli.json {
        return output::print_json(&tokens);
    }
    tokens.iter().try_for_each(|token| {
        let state = match &token.user {
            Some(user) => {
                format!("{user}, {}", output::format_count(token.session_count, "client"))
            }
            None => "revoked".to_owned(),
        };
        output::print_line(&format!("{:<24} {state}", token.id.as_deref().unwrap_or("(no id)")))
    })
}

/// Whether `ebb token create` or the CSI driver can have made this id. A revocation of any other
/// text would succeed, and end nothing.
fn is_issued_id(id: &str) -> bool {
    let is_possible = match id.strip_prefix(MACHINE_ID_PREFIX) {
        Some(name) => !name.is_empty(),
        None => id.len() == 16 && u64::from_str_radix(id, 16).is_ok(),
    };
    is_possible && is_token_id(id) && id == id.to_lowercase()
}

async fn revoke_token(cli: &GlobalOptions, id: &str, is_undo: bool) -> Result<(), CliError> {
    // The text isn't shown, because it may be a whole token with its secret.
    if !is_issued_id(id) {
        return Err(CliError::usage(
            "that is no id: `ebb token show` prints a token's id, and that of a machine's pods is \
             machine:NAME. For all tokens of a user, run `ebb user revoke`",
        ));
    }
    let meta = find::admin_meta_client(cli)?;
    let mut known = fetch_tokens(&meta).await?;
    known.retain(|token| token.id.as_deref() == Some(id));
    if is_undo && !known.iter().any(|token| token.is_revoked) {
        return Err(CliError::new(format!("{id} isn't revoked: see `ebb token list`")));
    }
    let change = if is_undo { UserTableChange::RestoreToken } else { UserTableChange::RevokeToken };
    send_admin_call(&meta, AdminCall::Change(change(id.to_owned()))).await?;
    let session_count = known.iter().map(|token| token.session_count).sum();
    match (cli.json, is_undo) {
        (true, _) => output::print_json(
            &serde_json::json!({ "id": id, "is_revoked": !is_undo, "session_count": session_count }),
        ),
        (false, true) => output::print_line(&format!("{id} is valid again")),
        (false, false) => {
            let clients = output::format_count(session_count, "client");
            output::print_line(&format!("{id} is revoked; it had {clients}"))
        }
    }
}

fn restrict_token(token: Token, caveats: &TokenRestrictionArgs) -> Result<Token, CliError> {
    let volumes = (!caveats.volume.is_empty()).then(|| Caveat::Volumes(caveats.volume.clone()));
    let until = caveats.seconds.map(|seconds| Caveat::Until(now_s().saturating_add(seconds)));
    let mut all =
        [volumes, caveats.read_only.then_some(Caveat::ReadOnly), until].into_iter().flatten();
    all.try_fold(token, Token::with_caveat).map_err(CliError::usage)
}

fn read_callers_token(cli: &GlobalOptions) -> Result<Token, CliError> {
    let token = find::read_user_token(cli)?.and_then(|credential| credential.token().cloned());
    token.ok_or_else(|| CliError::usage("no token: set EBB_TOKEN, or use --token-file"))
}

/// Returns a token of `user`, without the restrictions that `ebb token create` was asked to add.
/// Fails if the user may not use one of the volumes at `paths`.
async fn fetch_token_for_user(
    cli: &GlobalOptions,
    user: Option<&str>,
    paths: &[String],
) -> Result<Token, CliError> {
    let meta = find::admin_meta_client(cli)?;
    let all = fetch_volumes(&meta).await?;
    let mut requested = Vec::new();
    for path in paths.iter().filter(|path| *path != JOBS_PATH) {
        requested.push(all.iter().find(|volume| volume.path == *path).ok_or_else(|| {
            CliError::new(format!("/{path} is no volume of yours: `ebb volume list` shows them"))
        })?);
    }
    let own = find::read_user_token(cli)?.and_then(|credential| credential.token().cloned());
    if let Some(own) = own.filter(|own| user.is_none_or(|user| user == own.claims().user)) {
        return Ok(own);
    }
    let user = user.or(requested.first().and_then(|volume| volume.owner.as_deref()));
    let user = user.ok_or_else(|| CliError::usage("a token is for a user: give --user"))?;
    let text = send_admin_call(&meta, AdminCall::Token(user.to_owned())).await?.into_token()?;
    let unusable = |e| CliError::new(format!("the leader's token is unusable: {e}"));
    let token = Token::parse(&text).map_err(unusable)?;
    let id = getrandom::u64().map_err(|e| CliError::new(format!("no random id: {e}")))?;
    let with_id = token.with_caveat(Caveat::Id(format!("{id:016x}")));
    let token = with_id.map_err(unusable)?;
    let addresses = meta.configured_addresses().to_vec();
    let identity = ebb_rpc::CallerIdentity::new(
        token.clone(),
        ebb_dataplane_protocol::auth::CallerRole::Client,
    );
    let allowed = fetch_volumes(&MetaClient::new(addresses, identity)).await?;
    match requested.iter().find(|volume| allowed.iter().all(|v| v.path != volume.path)) {
        Some(VolumeStatus { path, .. }) => Err(CliError::new(format!(
            "{user} may not use /{path}: `ebb volume share /{path} {user}` allows it"
        ))),
        None => Ok(token),
    }
}

fn print_token_claims(cli: &GlobalOptions, token: &Token) -> Result<(), CliError> {
    let claims = token.claims();
    let mut volumes: Option<Vec<String>> = None;
    for caveat in &claims.caveats {
        if let Caveat::Volumes(paths) = caveat {
            let paths: Vec<String> = paths.iter().map(|path| format!("/{path}")).collect();
            volumes.get_or_insert_with(|| paths.clone()).retain(|path| paths.contains(path));
        }
    }
    let (is_read_only, until) =
        (claims.caveats.contains(&Caveat::ReadOnly), none_if_unlimited(claims.expires_at_unix_s()));
    if cli.json {
        return output::print_json(&serde_json::json!({
            "user": claims.user, "volumes": volumes, "read_only": is_read_only, "until": until,
            "id": claims.id(),
        }));
    }
    let end = match until.map(|until| until.saturating_sub(now_s())) {
        None => "until it is revoked".to_owned(),
        Some(0) => "has ended".to_owned(),
        Some(remaining_s) => {
            format!("for {} more", output::format_duration_ms(remaining_s.saturating_mul(1_000)))
        }
    };
    let id = claims.id().map(|id| format!("; id {id}")).unwrap_or_default();
    output::print_line(&format!(
        "{}: {} {}; {end}{id}",
        claims.user,
        if is_read_only { "reads" } else { "reads and writes" },
        volumes.map_or("all volumes and jobs of this user".into(), |paths| paths.join(", ")),
    ))
}
