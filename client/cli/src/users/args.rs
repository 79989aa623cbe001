//! The command line of `ebb user`, `ebb volume`, `ebb token`, `ebb usage` and `ebb cache`.

use clap::{Args, Subcommand};
use ebb_cli::target::{parse_bytes, parse_seconds};
use ebb_dataplane_protocol::token::is_volume_path;
use ebb_metaplane_protocol::roster::Login;

/// `ebb user`
#[derive(Subcommand, Debug)]
pub(crate) enum User {
    /// Add a user, or change one
    Add {
        /// Letters, digits, '.', '_', '-' and '@'
        name: String,
        /// May do all that an operator may; --admin=false takes that back
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        admin: Option<bool>,
        /// An identity of an OpenID Connect provider that gets tokens of this user
        #[arg(long, value_name = "ISSUER=SUBJECT", value_parser = parse_login)]
        login: Vec<Login>,
        /// Space for all jobs of this user together, or "none"; it also limits their names
        #[arg(long, value_name = "BYTES", value_parser = parse_limit)]
        job_quota: Option<u64>,
        /// Most files and directories in those jobs, or "none"; default: one for each 64 KiB, at
        /// least 10,000 and at most 1,000,000
        #[arg(long, value_name = "N", value_parser = parse_count, requires = "job_quota")]
        job_names: Option<u64>,
    },
    /// List the users
    List,
    /// End all tokens, logins and sessions of a user; the files stay
    Revoke {
        /// The user
        name: String,
    },
}

/// Limits of a volume.
#[derive(Args, Debug)]
#[group(skip)]
pub(crate) struct Quota {
    /// Most bytes of files, or "none"
    #[arg(long, value_name = "BYTES", value_parser = parse_limit)]
    pub bytes: Option<u64>,
    /// Most files and directories, or "none"
    #[arg(long, value_name = "N", value_parser = parse_count)]
    pub names: Option<u64>,
}

/// `ebb volume`
#[derive(Subcommand, Debug)]
pub(crate) enum Volume {
    /// Make a directory a volume; it is made if it doesn't exist
    Create {
        /// The directory, such as /teams/vision
        #[arg(value_parser = parse_volume)]
        path: String,
        /// The user who writes there, and pays; default: operators only
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        #[command(flatten)]
        quota: Quota,
    },
    /// List the volumes that you may use, and how full they are
    List,
    /// Let a user read a volume
    Share {
        /// The volume
        #[arg(value_parser = parse_volume)]
        path: String,
        /// The user
        user: String,
        /// The user may also write
        #[arg(long)]
        write: bool,
        /// Take the user's rights there away
        #[arg(long, conflicts_with = "write")]
        remove: bool,
    },
    /// Change the limits of a volume
    #[command(group = clap::ArgGroup::new("limit").args(["bytes", "names"]).required(true).multiple(true))]
    Quota {
        /// The volume
        #[arg(value_parser = parse_volume)]
        path: String,
        #[command(flatten)]
        quota: Quota,
    },
    /// Make a volume an ordinary directory again; the files stay
    Remove {
        /// The volume
        #[arg(value_parser = parse_volume)]
        path: String,
    },
}

/// Restrictions of a token.
#[derive(Args, Debug)]
pub(crate) struct Caveats {
    /// Only this volume; may be repeated. /.ebb/jobs stands for the user's jobs
    #[arg(long, value_name = "PATH", value_parser = parse_volume)]
    pub volume: Vec<String>,
    /// No changes
    #[arg(long)]
    pub read_only: bool,
    /// How long it is valid, such as 15m, 8h or 30d; default: until its user is revoked
    #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds)]
    pub seconds: Option<u64>,
}

/// `ebb token`
#[derive(Subcommand, Debug)]
pub(crate) enum Token {
    /// Print a token for a user
    Create {
        /// Default: the owner of the first volume; with a token, its user
        #[arg(long, value_name = "USER")]
        user: Option<String>,
        #[command(flatten)]
        caveats: Caveats,
    },
    /// Print a weaker copy of your token; needs no cluster
    Narrow(Caveats),
    /// Show what your token says; needs no cluster
    Show,
}

/// `ebb usage`
#[derive(Args, Debug)]
pub(crate) struct Usage {
    /// Only this user's; with a token, always its user's
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// From this time's hour on: 8h or 30d ago, or a day in UTC, such as 2026-12-01
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = parse_since)]
    pub since: Since,
    /// Print CSV, in byte-seconds
    #[arg(long, conflicts_with = "json")]
    pub csv: bool,
}

/// A time in the past, in seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Since {
    /// Before now.
    Ago(u64),
    /// After 1970.
    At(u64),
}

impl Since {
    pub(crate) fn seconds_at(self, now: u64) -> u64 {
        match self {
            Self::Ago(seconds) => now.saturating_sub(seconds),
            Self::At(seconds) => seconds,
        }
    }
}

/// `ebb cache`
#[derive(Subcommand, Debug)]
pub(crate) enum Cache {
    /// Flush a user's volumes, compare them with the bucket, and drop their data from the nodes
    Clear {
        /// Default: the token's user
        #[arg(long, value_name = "USER")]
        user: Option<String>,
    },
}

fn parse_since(text: &str) -> Result<Since, String> {
    match time::Date::parse(text, time::macros::format_description!("[year]-[month]-[day]")) {
        Ok(day) => Ok(Since::At(day.midnight().assume_utc().unix_timestamp().max(0) as u64)),
        Err(_) => parse_seconds(text).map(Since::Ago).map_err(|e| e + ", or a day: 2026-12-01"),
    }
}

fn parse_volume(text: &str) -> Result<String, String> {
    let path = text.strip_prefix("ebb:").unwrap_or(text).trim_matches('/');
    match is_volume_path(path) {
        true => Ok(path.to_owned()),
        false => Err("a volume is a directory below the root, such as /teams/vision".into()),
    }
}

fn parse_limit(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(u64::MAX) } else { parse_bytes(text) }
}

fn parse_count(text: &str) -> Result<u64, String> {
    let wrong = |_| "a whole number, or \"none\"".to_owned();
    if text == "none" { Ok(u64::MAX) } else { text.parse().map_err(wrong) }
}

fn parse_login(text: &str) -> Result<Login, String> {
    match text.split_once('=') {
        Some((issuer, subject)) if !issuer.is_empty() && !subject.is_empty() => {
            Ok(Login { issuer: issuer.into(), subject: subject.into() })
        }
        _ => Err("the provider's URL, '=', and the claim `sub` of the identity".into()),
    }
}
