//! `ebb token`: makes, narrows and shows tokens (docs/run/USERS.md).

use super::limit::none_if_unlimited;
use super::volume::{fetch_volumes, parse_volume_path};
use clap::{Args, Subcommand};
use ebb_cli::admin::{send_admin_call, unexpected_reply_error};
use ebb_cli::clock::now_s;
use ebb_cli::exit::CliError;
use ebb_cli::target::{GlobalOptions, parse_seconds};
use ebb_cli::{find, output};
use ebb_dataplane_protocol::token::{Caveat, Token};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::user_table::VolumeStatus;
use ebb_metaplane_protocol::{AdminCall, AdminReply};
use ebb_rpc::MetaClient;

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
    #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds)]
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
    };
    match cli.json {
        true => output::print_json(&serde_json::json!({ "token": token.to_text() })),
        false => output::print_line(&token.to_text()),
    }
}

fn restrict_token(token: Token, caveats: &TokenRestrictionArgs) -> Result<Token, CliError> {
    let volumes = (!caveats.volume.is_empty()).then(|| Caveat::Volumes(caveats.volume.clone()));
    let until = caveats.seconds.map(|seconds| Caveat::Until(now_s().saturating_add(seconds)));
    let mut all =
        [volumes, caveats.read_only.then_some(Caveat::ReadOnly), until].into_iter().flatten();
    all.try_fold(token, Token::with_caveat).map_err(|e| CliError::usage(e.to_string()))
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
    let token = match send_admin_call(&meta, AdminCall::Token(user.to_owned())).await? {
        AdminReply::Token(text) => Token::parse(&text).map_err(|e| unexpected_reply_error(&e))?,
        _ => return Err(CliError::new("no token in the reply")),
    };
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
        }));
    }
    let end = match until.map(|until| until.saturating_sub(now_s())) {
        None => "until the user is revoked".to_owned(),
        Some(0) => "has ended".to_owned(),
        Some(remaining_s) => {
            format!("for {} more", output::format_duration_ms(remaining_s.saturating_mul(1_000)))
        }
    };
    output::print_line(&format!(
        "{}: {} {}; {end}",
        claims.user,
        if is_read_only { "reads" } else { "reads and writes" },
        volumes.map_or("all volumes and jobs of this user".into(), |paths| paths.join(", ")),
    ))
}
