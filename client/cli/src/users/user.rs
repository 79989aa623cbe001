//! `ebb user`, `ebb volume` and `ebb token` (docs/USERS.md).

use crate::args::Cli;
use crate::files::commands::{on, with_fs};
use crate::users::args::{self as args, Caveats};
use ebb_cli::exit::CliError;
use ebb_cli::{find, output};
use ebb_client::{ClientError, Owner};
use ebb_dataplane_protocol::token::{Caveat, Token};
use ebb_metaplane_protocol::rights::JOBS_PATH;
use ebb_metaplane_protocol::roster::{Change, Limits, Right, User, VolumeStatus};
use ebb_metaplane_protocol::{AdminCall, AdminReply, FsError, Request, Response};
use ebb_rpc::MetaClient;
use ebb_rpc::awake::Instant;
use std::time::{Duration, SystemTime};

/// How long a call waits for a leader that can answer it.
const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);

/// Sends an operator's call until the reply isn't `Again`.
pub(crate) async fn admin(meta: &MetaClient, call: AdminCall) -> Result<AdminReply, CliError> {
    admin_within(meta, call, PATIENCE).await
}

/// The same with another time limit.
pub(crate) async fn admin_within(
    meta: &MetaClient,
    call: AdminCall,
    patience: Duration,
) -> Result<AdminReply, CliError> {
    let (request, deadline) = (Request::Admin(call), Instant::now() + patience);
    loop {
        match meta.call(&request, deadline.left().max(PAUSE)).await? {
            Response::Admin(Err(FsError::Again { .. })) if Instant::now() < deadline => {
                tokio::time::sleep(PAUSE).await;
            }
            Response::Admin(Err(FsError::Invalid(why))) => return Err(CliError::new(why)),
            Response::Admin(reply) => return Ok(reply?),
            other => return Err(unexpected(&other)),
        }
    }
}

pub(crate) fn unexpected(reply: &impl std::fmt::Debug) -> CliError {
    CliError::new(format!("unexpected reply {reply:?}"))
}

pub(crate) async fn volumes(meta: &MetaClient) -> Result<Vec<VolumeStatus>, CliError> {
    match admin(meta, AdminCall::Volumes).await? {
        AdminReply::Volumes(all) => Ok(all),
        other => Err(unexpected(&other)),
    }
}

/// The names that go with a quota of bytes for jobs. Empty files take no bytes, but each takes some
/// of the metadata servers' disks.
fn default_job_names(bytes: u64) -> u64 {
    limit(bytes).map_or(u64::MAX, |bytes| (bytes / (64 << 10)).clamp(10_000, 1_000_000))
}

/// `ebb user`
pub(crate) async fn user(cli: &Cli, what: &args::User) -> Result<(), CliError> {
    let meta = find::meta(cli)?;
    let change = match what {
        args::User::Add { name, admin, login, job_quota, job_names } => Change::AddUser {
            name: name.clone(),
            is_admin: *admin,
            logins: login.clone(),
            job_limits: job_quota.map(|bytes| Limits {
                bytes,
                names: job_names.unwrap_or(default_job_names(bytes)),
            }),
        },
        args::User::Revoke { name } => Change::Revoke(name.clone()),
        args::User::List => return list_users(cli, &meta).await,
    };
    admin(&meta, AdminCall::Change(change)).await?;
    let args::User::Revoke { name } = what else { return Ok(()) };
    // A token that has leaked may have shared them.
    for volume in volumes(&meta).await? {
        if volume.owner.as_ref() == Some(name) && !volume.shares.is_empty() {
            let users = Vec::from_iter(volume.shares.iter().map(|(user, _)| user.as_str()));
            eprintln!("/{} stays shared with {}", volume.path, users.join(", "));
        }
    }
    Ok(())
}

async fn list_users(cli: &Cli, meta: &MetaClient) -> Result<(), CliError> {
    let users = match admin(meta, AdminCall::Users).await? {
        AdminReply::Users(users) => users,
        other => return Err(unexpected(&other)),
    };
    if cli.json {
        return output::json(&users.iter().map(user_json).collect::<Vec<_>>());
    }
    for user in users {
        let mut notes = Vec::new();
        notes.extend(user.is_admin.then(|| "admin".to_owned()));
        notes.extend(user.is_revoked.then(|| "revoked".to_owned()));
        notes
            .extend(limit(user.job_limits.bytes).map(|n| format!("{} for jobs", output::bytes(n))));
        notes.extend(limit(user.job_limits.names).map(|n| format!("{n} names in jobs")));
        notes.extend(user.logins.iter().map(|l| format!("login {}={}", l.issuer, l.subject)));
        output::line(format!("{:<16} {}", user.name, notes.join(", ")).trim_end())?;
    }
    Ok(())
}

pub(crate) fn user_json(user: &User) -> serde_json::Value {
    serde_json::json!({
        "name": user.name, "admin": user.is_admin, "revoked": user.is_revoked,
        "logins": user.logins, "job_quota": limit(user.job_limits.bytes),
        "job_names": limit(user.job_limits.names),
    })
}

pub(crate) fn limit(most: u64) -> Option<u64> {
    (most != u64::MAX).then_some(most)
}

/// `ebb volume`
pub(crate) async fn volume(cli: &Cli, what: &args::Volume) -> Result<(), CliError> {
    let meta = find::meta(cli)?;
    let change = match what {
        args::Volume::Create { path, owner, quota } => {
            let [bytes, names] = [quota.bytes, quota.names].map(|most| most.unwrap_or(u64::MAX));
            let (limits, owner) = (Limits { bytes, names }, owner.clone());
            Change::CreateVolume { path: path.clone(), owner, limits }
        }
        args::Volume::Share { path, user, write, remove } => {
            let right = (!remove).then_some(if *write { Right::Write } else { Right::Read });
            Change::Share { path: path.clone(), user: user.clone(), right }
        }
        args::Volume::Quota { path, quota } => {
            Change::Limit { path: path.clone(), bytes: quota.bytes, names: quota.names }
        }
        args::Volume::Remove { path } => Change::RemoveVolume(path.clone()),
        args::Volume::List => return list_volumes(cli, &volumes(&meta).await?),
    };
    admin(&meta, AdminCall::Change(change)).await?;
    let args::Volume::Create { path, .. } = what else { return Ok(()) };
    make_directory(cli, path).await?;
    let spinner = output::spinner("counting the volume's files", cli.json);
    while let Some(volume) = volumes(&meta).await?.iter().find(|v| v.path == *path && !v.counted) {
        spinner.set_message(format!("counting the volume's files: {}", volume.names));
        tokio::time::sleep(PAUSE).await;
    }
    spinner.finish_and_clear();
    Ok(())
}

/// Makes a volume's directory, and puts it into the bucket. Tokens can't make it.
async fn make_directory(cli: &Cli, path: &str) -> Result<(), CliError> {
    with_fs(cli, async |fs| {
        let mut dir = ebb_client::InodeId::ROOT;
        let depth = path.split('/').count();
        for (at, name) in path.split('/').map(str::as_bytes).enumerate() {
            // The token decides who may write, whatever their uid is on their machine.
            let mode = if at + 1 == depth { 0o777 } else { 0o755 };
            dir = match fs.mkdir(dir, name, mode, Owner::default()).await {
                Err(ClientError::Fs(FsError::Exists)) => fs.lookup(dir, name).await,
                made => made,
            }
            .map_err(on(path))?
            .inode;
        }
        Ok(())
    })
    .await
}

pub(crate) fn volume_json(v: &VolumeStatus) -> serde_json::Value {
    let shares: serde_json::Map<_, _> =
        v.shares.iter().map(|(user, right)| (user.clone(), serde_json::json!(right))).collect();
    serde_json::json!({
        "path": format!("/{}", v.path), "owner": v.owner, "shares": shares,
        "bytes": v.bytes, "names": v.names, "counted": v.counted,
        "quota": { "bytes": limit(v.limits.bytes), "names": limit(v.limits.names) },
    })
}

fn list_volumes(cli: &Cli, all: &[VolumeStatus]) -> Result<(), CliError> {
    if cli.json {
        return output::json(&all.iter().map(volume_json).collect::<Vec<_>>());
    }
    let width = all.iter().map(|v| v.path.chars().count()).max().unwrap_or(0);
    for v in all {
        let of = |most, text: fn(u64) -> String| {
            limit(most).map_or(String::new(), |most| format!(" of {}", text(most)))
        };
        let shares = v.shares.iter().map(|(user, right)| match right {
            Right::Read => format!("; {user} reads"),
            Right::Write => format!("; {user} writes"),
        });
        output::line(&format!(
            "/{:<width$}  {:<12} {}{}, {}{} names{}{}",
            v.path,
            v.owner.as_deref().unwrap_or("-"),
            output::bytes(v.bytes),
            of(v.limits.bytes, output::bytes),
            v.names,
            of(v.limits.names, |n| n.to_string()),
            if v.counted { "" } else { " (still counting)" },
            shares.collect::<String>(),
        ))?;
    }
    Ok(())
}

pub(crate) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

fn narrowed(token: Token, asked: &Caveats) -> Result<Token, CliError> {
    let volumes = (!asked.volume.is_empty()).then(|| Caveat::Volumes(asked.volume.clone()));
    let until = asked.seconds.map(|seconds| Caveat::Until(now_s().saturating_add(seconds)));
    let mut all =
        [volumes, asked.read_only.then_some(Caveat::ReadOnly), until].into_iter().flatten();
    all.try_fold(token, Token::narrow).map_err(|e| CliError::usage(e.to_string()))
}

fn own_token(cli: &Cli) -> Result<Token, CliError> {
    let token = find::token(cli)?.and_then(|credential| credential.token().cloned());
    token.ok_or_else(|| CliError::usage("no token: set EBB_TOKEN, or use --token-file"))
}

/// `ebb token`
pub(crate) async fn token(cli: &Cli, what: &args::Token) -> Result<(), CliError> {
    let token = match what {
        args::Token::Create { user, caveats } => {
            narrowed(created(cli, user.as_deref(), &caveats.volume).await?, caveats)?
        }
        args::Token::Narrow(caveats) => narrowed(own_token(cli)?, caveats)?,
        args::Token::Show => return show(cli, &own_token(cli)?),
    };
    match cli.json {
        true => output::json(&serde_json::json!({ "token": token.text() })),
        false => output::line(&token.text()),
    }
}

/// A token that may use these volumes, before its new caveats.
async fn created(cli: &Cli, user: Option<&str>, paths: &[String]) -> Result<Token, CliError> {
    let meta = find::meta(cli)?;
    let all = volumes(&meta).await?;
    let mut named = Vec::new();
    for path in paths.iter().filter(|path| *path != JOBS_PATH) {
        named.push(all.iter().find(|volume| volume.path == *path).ok_or_else(|| {
            CliError::new(format!("/{path} is no volume of yours: `ebb volume list` shows them"))
        })?);
    }
    let own = find::token(cli)?.and_then(|credential| credential.token().cloned());
    if let Some(own) = own.filter(|own| user.is_none_or(|user| user == own.claims().user)) {
        return Ok(own);
    }
    let user = user.or(named.first().and_then(|volume| volume.owner.as_deref()));
    let user = user.ok_or_else(|| CliError::usage("a token is for a user: give --user"))?;
    let token = match admin(&meta, AdminCall::Token(user.to_owned())).await? {
        AdminReply::Token(text) => Token::of_text(&text).map_err(|e| unexpected(&e))?,
        _ => return Err(CliError::new("no token in the reply")),
    };
    let addresses = meta.addresses().to_vec();
    let identity =
        ebb_rpc::Identity::new(token.clone(), ebb_dataplane_protocol::auth::Role::Client);
    let theirs = volumes(&MetaClient::new(addresses, identity)).await?;
    match named.iter().find(|volume| theirs.iter().all(|v| v.path != volume.path)) {
        Some(VolumeStatus { path, .. }) => Err(CliError::new(format!(
            "{user} may not use /{path}: `ebb volume share /{path} {user}` allows it"
        ))),
        None => Ok(token),
    }
}

fn show(cli: &Cli, token: &Token) -> Result<(), CliError> {
    let claims = token.claims();
    let mut volumes: Option<Vec<String>> = None;
    for caveat in &claims.caveats {
        if let Caveat::Volumes(paths) = caveat {
            let paths: Vec<String> = paths.iter().map(|path| format!("/{path}")).collect();
            volumes.get_or_insert_with(|| paths.clone()).retain(|path| paths.contains(path));
        }
    }
    let (is_read_only, until) = (claims.caveats.contains(&Caveat::ReadOnly), limit(claims.until()));
    if cli.json {
        return output::json(&serde_json::json!({
            "user": claims.user, "volumes": volumes, "read_only": is_read_only, "until": until,
        }));
    }
    let end = match until.map(|until| until.saturating_sub(now_s())) {
        None => "until the user is revoked".to_owned(),
        Some(0) => "has ended".to_owned(),
        Some(left) => format!("for {} more", output::age(left.saturating_mul(1_000))),
    };
    output::line(&format!(
        "{}: {} {}; {end}",
        claims.user,
        if is_read_only { "reads" } else { "reads and writes" },
        volumes.map_or("all volumes and jobs of this user".into(), |paths| paths.join(", ")),
    ))
}
