//! `ebb doctor --bundle`: an archive for a bug report, without secrets.
//!
//! The archive has only findings, status, settings and the ends of logs: no key file, no file with
//! credentials, and no audit trail. The secrets that this machine knows are removed from each text,
//! and so are all words that look like a secret.

use super::{DoctorCheckTargets, Findings};
use ebb_cli::find;
use ebb_cli::target::GlobalOptions;
use ebb_metaplane_protocol::ClusterStatus;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum number of bytes from the end of each log file that go into the bug-report archive.
const LOG_TAIL_BYTES_MAX: u64 = 2 << 20;
/// Maximum number of log files in the bug-report archive of `ebb doctor --bundle`. The newest files
/// are included.
const LOG_FILES_MAX: usize = 64;
const REDACTION_PLACEHOLDER: &str = "[removed]";
/// A setting or an environment variable is treated as a secret if its name contains one of these
/// words, and doesn't end in "file" or "_name".
const SECRET_NAME_KEYWORDS: [&str; 10] = [
    "secret",
    "token",
    "password",
    "access_key",
    "credential",
    "signature",
    "storage_key",
    "account_key",
    "accountkey",
    "connection_string",
];
/// The prefixes of tokens and access keys. The rest of a word after one of them is a secret.
const SECRET_PREFIXES: [&str; 7] = ["ebb1.", "EBB1", "eyJ", "AKIA", "ASIA", "ya29.", "sig="];
/// Minimum length of a hexadecimal string that is redacted, because it may be the key of a cluster,
/// a gateway, or the embedded S3 server.
const SECRET_HEX_DIGITS_MIN: usize = 40;
/// Minimum length of a value that `collect_local_secrets` treats as a secret. Shorter values are
/// assumed to be harmless whatever their variable is called, as in `TOKENIZERS_PARALLELISM=false`.
const SECRET_VALUE_BYTES_MIN: usize = 8;
/// The file with the environment variables of the servers' systemd units (docs/run/OPERATIONS.md).
pub(super) const SYSTEMD_ENVIRONMENT_FILE: &str = "/etc/ebb/environment";

fn is_name_of_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAME_KEYWORDS.iter().any(|part| name.contains(part))
        && !name.ends_with("file")
        && !name.ends_with("_name")
}

/// Replaces each secret value in a table of settings by a placeholder, and adds the value to
/// `secrets`.
fn redact_and_collect_secrets(table: &mut toml::Table, secrets: &mut Vec<String>) {
    for (name, value) in table {
        match value {
            toml::Value::Table(inner) => redact_and_collect_secrets(inner, secrets),
            toml::Value::String(text) if is_name_of_secret(name) => {
                secrets.push(std::mem::replace(text, REDACTION_PLACEHOLDER.into()));
            }
            _ => {}
        }
    }
}

/// Returns the byte ranges in `text` of values whose names suggest a secret. Recognises `name =
/// "value"`, `name=value` and `a_name: value`.
fn find_secret_value_ranges(text: &str) -> Vec<Range<usize>> {
    const QUOTE_AND_ESCAPE_CHARS: [char; 3] = ['"', '\'', '\\'];
    let (mut found, mut done) = (Vec::new(), 0);
    for (at, sign) in text.match_indices(['=', ':']) {
        let Some(before) = text.get(done..at) else { continue };
        let before = before.trim_end_matches(' ').trim_end_matches(QUOTE_AND_ESCAPE_CHARS);
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
        let name = &before[before.trim_end_matches(is_name_char).len()..];
        let rest = text[at + 1..].trim_start_matches(' ');
        let is_named = is_name_of_secret(name) && (sign == "=" || name.contains(['_', '-']));
        if is_named && !rest.starts_with(['{', '[']) {
            let value = rest.trim_start_matches(QUOTE_AND_ESCAPE_CHARS);
            let is_quoted = value.len() < rest.len();
            let ends = if is_quoted { "\n\"'\\" } else { "\n\"'\\ \t&,}" };
            let start = text.len() - value.len();
            done = start + value.find(|c| ends.contains(c)).unwrap_or(value.len());
            found.push(start..done);
        }
    }
    found
}

/// Collects the secrets to redact: those in this process's environment, in the AWS credential
/// files, in the credentials of added buckets, and in the servers' settings.
fn collect_local_secrets(targets: &DoctorCheckTargets) -> Vec<String> {
    let variables =
        std::env::vars_os().filter(|(name, _)| is_name_of_secret(&name.to_string_lossy()));
    let mut secrets = Vec::from_iter(variables.map(|(_, v)| v.to_string_lossy().into_owned()));
    let named = ["AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"].map(std::env::var_os);
    let home = std::env::home_dir().unwrap_or_default();
    let default_files =
        [home.join(".aws/credentials"), home.join(".aws/config"), SYSTEMD_ENVIRONMENT_FILE.into()];
    let files = named.into_iter().flatten().map(PathBuf::from).chain(default_files);
    let dirs = targets.credentials_dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok());
    let of_buckets = dirs.flatten().flatten().map(|entry| entry.path());
    for file in files.chain(of_buckets).chain(targets.config_files.iter().cloned()) {
        // AWS's profile files have no limit on their size.
        let text = ebb_values::read_small_file(&file).or_else(|_| std::fs::read_to_string(&file));
        let text = text.unwrap_or_default();
        secrets.extend(find_secret_value_ranges(&text).into_iter().map(|at| text[at].to_owned()));
    }
    secrets.retain(|secret| secret.len() >= SECRET_VALUE_BYTES_MIN);
    secrets
}

fn redact_secrets(text: &str, secrets: &[String]) -> String {
    let known = secrets.iter().filter(|secret| secret.len() >= 4);
    let text =
        known.fold(text.to_owned(), |text, secret| text.replace(secret, REDACTION_PLACEHOLDER));
    let (mut rest, mut redacted) = (0, String::with_capacity(text.len()));
    for value in find_secret_value_ranges(&text) {
        redacted.extend([&text[rest..value.start], REDACTION_PLACEHOLDER]);
        rest = value.end;
    }
    redacted += &text[rest..];
    let mut text = String::with_capacity(redacted.len());
    for part in redacted.split_inclusive(|c: char| !c.is_ascii_hexdigit()) {
        let end = part.trim_start_matches(|c: char| c.is_ascii_hexdigit());
        text.extend(if part.len() - end.len() < SECRET_HEX_DIGITS_MIN {
            [part, ""]
        } else {
            [REDACTION_PLACEHOLDER, end]
        });
    }
    let ends_word = |c: char| c.is_whitespace() || "\"'&,".contains(c);
    let mut clean = String::with_capacity(text.len());
    for part in text.split_inclusive(ends_word) {
        let mut word = part.trim_end_matches(ends_word);
        let end = &part[word.len()..];
        // A URL may have a password before its host.
        if let Some((scheme, rest)) = word.split_once("://")
            && let Some(at) = rest.split('/').next().and_then(|host| host.rfind('@'))
        {
            clean.extend([scheme, "://", REDACTION_PLACEHOLDER]);
            word = &rest[at..];
        }
        match SECRET_PREFIXES.iter().filter_map(|s| Some(word.find(s)? + s.len())).min() {
            Some(start) => clean.extend([&word[..start], REDACTION_PLACEHOLDER, end]),
            None => clean.extend([word, end]),
        }
    }
    clean
}

/// Removes the secrets from findings that a user may send to others.
pub(super) fn redact_findings(findings: &mut Findings, targets: &DoctorCheckTargets) {
    let secrets = collect_local_secrets(targets);
    for finding in &mut findings.0 {
        finding.found = redact_secrets(&finding.found, &secrets);
    }
}

/// Reads the last [`LOG_TAIL_BYTES_MAX`] bytes of a log file, without a partial first line.
fn read_log_tail(log: &Path) -> std::io::Result<String> {
    let mut file = std::fs::File::open(log)?;
    let skipped =
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.split_once('\n').filter(|_| skipped > 0).map_or(&*text, |(_, rest)| rest).to_owned())
}

/// Writes the archive for a bug report to `file`: the findings of `ebb doctor`, the cluster's
/// status, settings and logs, all without secrets. The archive is a .tar.gz that only its owner can
/// read. Fails if `file` exists.
pub(super) fn write_support_bundle(
    file: &Path,
    cli: &GlobalOptions,
    targets: &DoctorCheckTargets,
    findings: &str,
    status: Option<&ClusterStatus>,
) -> std::io::Result<()> {
    let mut secrets = collect_local_secrets(targets);
    let version = ebb_cli::target::version();
    let mut texts = vec![("doctor.txt".to_owned(), format!("ebb {version}\n\n{findings}\n"))];
    let status = status.and_then(|status| serde_json::to_string_pretty(status).ok());
    texts.extend(status.map(|text| ("status.json".into(), text)));
    let name_of = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    for path in &targets.config_files {
        // Leave out a settings file that can't be parsed, because its secrets can't be found
        // reliably.
        let table = ebb_values::read_small_file(path).ok().and_then(|text| text.parse().ok());
        let Some(mut table): Option<toml::Table> = table else { continue };
        redact_and_collect_secrets(&mut table, &mut secrets);
        texts.push((name_of(path), table.to_string()));
    }
    let logs = find::local_cluster_dir(cli)
        .ok()
        .and_then(|it| std::fs::read_dir(it.dir().join("log")).ok());
    let logs = logs.into_iter().flatten();
    let logs = logs.flatten().map(|entry| entry.path());
    let mut logs = Vec::from_iter(logs.filter(|path| path.extension().is_some_and(|e| e == "log")));
    logs.sort_by_cached_key(|log| log.metadata().map_or(0, |m| -m.mtime()));
    for log in logs.iter().take(LOG_FILES_MAX) {
        let text = read_log_tail(log).unwrap_or_else(|e| format!("can't be read: {e}\n"));
        texts.push((format!("log/{}", name_of(log)), text));
    }
    if !targets.meta_addresses.is_empty() {
        let units = ["--no-pager", "--quiet", "--lines=10000", "--unit=ebb*"];
        let journal = std::process::Command::new("journalctl").args(units).output().ok();
        texts.extend(
            journal.map(|s| ("journal.log".into(), String::from_utf8_lossy(&s.stdout).into())),
        );
    }
    let out = std::fs::File::create_new(file)?;
    let pack = || {
        let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(out, Default::default()));
        for (name, text) in &texts {
            let (text, mut header) = (redact_secrets(text, &secrets), tar::Header::new_gnu());
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(ebb_cli::clock::now_s());
            archive.append_data(&mut header, format!("ebb-bundle/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    };
    pack().inspect_err(|_| drop(std::fs::remove_file(file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_secrets_and_words_that_look_like_secrets_are_removed() {
        let mut table =
            "key_file = 'k'\n[b]\ncredentials = { secret_key = 'hunter2' }".parse().unwrap();
        let mut secrets = Vec::new();
        redact_and_collect_secrets(&mut table, &mut secrets);
        let log = "é hunter2, #ebb1.hunter3 \"http://u:hunter4@s3/b?X-Amz-Signature=hunter5&a=b\"";
        let clean = redact_secrets(&format!("{table} {log} http://u:hunter6@s3/b"), &secrets);
        assert!(!clean.contains("hunter"), "{clean}");
        assert!(
            ["key_file = \"k\"", "@s3/b", "&a=b"].iter().all(|redacted| clean.contains(redacted)),
            "{clean}"
        );
    }

    #[test]
    fn a_secret_that_this_machine_does_not_know_is_found_by_its_name_or_its_digits() {
        let key = "7e57".repeat(16);
        for text in [
            "6 | secret_key = \"7e57 é=7e57\n",
            "AWS_SECRET_ACCESS_KEY=7e57/7e57+ next",
            "{\"x-amz-security-token\": \"7e57==\"} x-amz-security-token:7e57",
            "{\"message\":\"secret_key = \\\"7e57\\\"\"}",
            "credentials = { secret_key = '7e57' }, credentials = '7e57:7e57'",
            &format!("é{key}é {key}"),
        ] {
            let clean = redact_secrets(text, &[]);
            assert!(!clean.contains("7e57"), "{clean}");
        }
        let harmless = format!("token: it has ended; token_file=/t cluster={} é=", &key[..32]);
        assert_eq!(redact_secrets(&harmless, &[]), harmless);
    }
}
