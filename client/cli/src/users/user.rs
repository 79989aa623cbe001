//! `ebb user`: adds, lists and revokes users (docs/run/USERS.md).

use super::limit::{none_if_unlimited, parse_byte_limit, parse_count_limit};
use super::volume::fetch_volumes;
use clap::Subcommand;
use ebb_cli::admin::send_admin_call;
use ebb_cli::exit::CliError;
use ebb_cli::target::GlobalOptions;
use ebb_cli::{find, output};
use ebb_metaplane_protocol::AdminCall;
use ebb_metaplane_protocol::user_table::{OidcIdentity, QuotaLimits, User, UserTableChange};
use ebb_rpc::MetaClient;

/// The subcommands of `ebb user`.
#[derive(Subcommand, Debug)]
pub(crate) enum UserCommand {
    /// Add a user, or change one
    Add {
        /// User name, made of letters, digits, '.', '_', '-' and '@'
        name: String,
        /// Give the user all rights of an operator; --admin=false removes them
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        admin: Option<bool>,
        /// Let this OpenID Connect identity log in as the user: the provider's URL, '=', and the
        /// `sub` claim; may be repeated
        #[arg(long, value_name = "ISSUER=SUBJECT", value_parser = parse_oidc_identity)]
        login: Vec<OidcIdentity>,
        /// Maximum total size of the files in the user's jobs, or "none"; also resets --job-names
        /// to its default, unless you give both
        #[arg(long, value_name = "BYTES", value_parser = parse_byte_limit)]
        job_quota: Option<u64>,
        /// Maximum number of files and directories in the user's jobs, or "none"; default:
        /// --job-quota divided by 64 KiB (10,000 to 1,000,000), or "none" if the quota is "none"
        #[arg(long, value_name = "N", value_parser = parse_count_limit, requires = "job_quota")]
        job_names: Option<u64>,
    },
    /// List the users
    List,
    /// End all tokens, logins and sessions of a user; the files stay
    Revoke {
        /// Name of the user to revoke
        name: String,
    },
}

fn parse_oidc_identity(text: &str) -> Result<OidcIdentity, String> {
    match text.split_once('=') {
        Some((issuer, subject)) if !issuer.is_empty() && !subject.is_empty() => {
            Ok(OidcIdentity { issuer: issuer.into(), subject: subject.into() })
        }
        _ => Err("the provider's URL, '=', and the claim `sub` of the identity".into()),
    }
}

/// Returns the default limit on the number of files and directories in a user's jobs, derived from
/// the user's byte quota. The byte quota alone doesn't limit empty files, each of which takes space
/// on the metadata servers' disks.
fn inode_quota_from_byte_quota(bytes: u64) -> u64 {
    none_if_unlimited(bytes).map_or(u64::MAX, |bytes| (bytes / (64 << 10)).clamp(10_000, 1_000_000))
}

/// Runs the command `ebb user`.
pub(crate) async fn user_command(
    cli: &GlobalOptions,
    subcommand: &UserCommand,
) -> Result<(), CliError> {
    let meta = find::admin_meta_client(cli)?;
    let change = match subcommand {
        UserCommand::Add { name, admin, login, job_quota, job_names } => UserTableChange::AddUser {
            name: name.clone(),
            is_admin: *admin,
            logins: login.clone(),
            job_limits: job_quota.map(|bytes| QuotaLimits {
                bytes,
                names: job_names.unwrap_or(inode_quota_from_byte_quota(bytes)),
            }),
        },
        UserCommand::Revoke { name } => UserTableChange::Revoke(name.clone()),
        UserCommand::List => return print_users(cli, &meta).await,
    };
    send_admin_call(&meta, AdminCall::Change(change)).await?;
    let UserCommand::Revoke { name } = subcommand else { return Ok(()) };
    // After a revocation, print with whom the user's volumes stay shared, because the holder of a
    // leaked token may have shared them.
    for volume in fetch_volumes(&meta).await? {
        if volume.owner.as_ref() == Some(name) && !volume.shares.is_empty() {
            let users = Vec::from_iter(volume.shares.iter().map(|(user, _)| user.as_str()));
            output::print_note(&format!("/{} stays shared with {}", volume.path, users.join(", ")));
        }
    }
    Ok(())
}

async fn print_users(cli: &GlobalOptions, meta: &MetaClient) -> Result<(), CliError> {
    let users = send_admin_call(meta, AdminCall::Users).await?.into_users()?;
    if cli.json {
        return output::print_json(&users.iter().map(user_json).collect::<Vec<_>>());
    }
    for user in users {
        let mut notes = Vec::new();
        notes.extend(user.is_admin.then(|| "admin".to_owned()));
        notes.extend(user.is_revoked.then(|| "revoked".to_owned()));
        notes.extend(
            none_if_unlimited(user.job_limits.bytes)
                .map(|n| format!("{} for jobs", output::format_bytes(n))),
        );
        notes
            .extend(none_if_unlimited(user.job_limits.names).map(|n| format!("{n} names in jobs")));
        notes.extend(user.logins.iter().map(|l| format!("login {}={}", l.issuer, l.subject)));
        output::print_line(format!("{:<16} {}", user.name, notes.join(", ")).trim_end())?;
    }
    Ok(())
}

pub(crate) fn user_json(user: &User) -> serde_json::Value {
    serde_json::json!({
        "name": user.name, "admin": user.is_admin, "revoked": user.is_revoked,
        "logins": user.logins, "job_quota": none_if_unlimited(user.job_limits.bytes),
        "job_names": none_if_unlimited(user.job_limits.names),
    })
}
