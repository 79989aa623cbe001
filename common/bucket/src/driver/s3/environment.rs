//! Reads the `AWS_` variables and the profile files. White space around a value is dropped. Any
//! other bad value is refused by its name, because the SDK panics at one that no header can have.

use std::env::VarError;
use std::path::{Path, PathBuf};

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};
use aws_sdk_s3::config::Credentials;

use crate::{config::BucketConfig, driver::env_variable};

/// The names of an access key, a secret key and a session token, for messages.
type KeyNames = [&'static str; 3];
const KEY_VARIABLES: KeyNames = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
pub(super) const KEYS_OF_PROFILE: KeyNames =
    ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
pub(super) const KEYS_OF_CONFIG: KeyNames = ["access_key", "secret_key", "session_token"];

/// Returns a value without the white space around it. An error never has the value.
fn checked<'a>(name: &str, value: &'a str, allows: fn(char) -> bool) -> Result<&'a str, String> {
    match value.trim().chars().position(|c| !allows(c)) {
        None => Ok(value.trim()),
        Some(at) => Err(format!(
            "{name} has a space, a line break or another bad character at position {}",
            at + 1
        )),
    }
}

fn fits_in_header(c: char) -> bool {
    c.is_ascii_graphic()
}

fn is_text(c: char) -> bool {
    !c.is_control()
}

/// Returns a variable's value, unless it is missing or blank.
fn variable(name: &str, allows: fn(char) -> bool) -> Result<Option<String>, String> {
    match std::env::var(name) {
        Ok(value) => Ok(Some(checked(name, &value, allows)?.to_owned()).filter(|v| !v.is_empty())),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => Err(format!("{name} is not UTF-8")),
    }
}

/// Returns `keys` without the white space around them.
pub(super) fn checked_keys(keys: &Credentials, names: KeyNames) -> Result<Credentials, String> {
    let id = checked(names[0], keys.access_key_id(), fits_in_header)?;
    let secret = checked(names[1], keys.secret_access_key(), is_text)?;
    let token = checked(names[2], keys.session_token().unwrap_or_default(), fits_in_header)?;
    let token = (!token.is_empty()).then(|| token.to_owned());
    Ok(Credentials::new(id, secret, token, keys.expiry(), "ebb"))
}

/// Returns the credentials in the variables. Half a key is an error, or another identity would
/// take its place.
pub(super) fn keys_of_variables() -> Result<Option<Credentials>, String> {
    let [id_name, secret_name, token_name] = KEY_VARIABLES;
    let Some(id) = variable(id_name, fits_in_header)? else { return Ok(None) };
    let secret = variable(secret_name, is_text)?;
    let secret = secret.ok_or_else(|| format!("{id_name} is set, but {secret_name} is not"))?;
    let token = variable(token_name, fits_in_header)?;
    Ok(Some(Credentials::new(id, secret, token, None, "variables")))
}

pub(super) fn profile_name(config: &BucketConfig) -> Result<String, String> {
    match &config.profile {
        Some(name) => Ok(name.clone()),
        None => Ok(variable("AWS_PROFILE", is_text)?.unwrap_or_else(|| "default".to_owned())),
    }
}

/// Returns the profile files: `named_file` alone, or else the user's. A later file goes before an
/// earlier one.
pub(super) fn profile_paths(named_file: Option<&Path>) -> Vec<(EnvConfigFileKind, PathBuf)> {
    use EnvConfigFileKind::{Config, Credentials};
    let path = |name, default: &str| {
        ebb_values::expand_home(env_variable(name).unwrap_or_else(|| default.to_owned()))
    };
    match named_file {
        Some(file) => vec![(Credentials, file.to_owned())],
        None => vec![
            (Config, path("AWS_CONFIG_FILE", "~/.aws/config")),
            (Credentials, path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")),
        ],
    }
}

/// Returns the files of [`profile_paths`] for the SDK. The SDK refuses a byte order mark, so it
/// gets the text of a file that has one. It reads other files itself, so that its errors name them.
pub(super) fn profile_files(named_file: Option<&Path>) -> EnvConfigFiles {
    let (mut files, mut has_mark) = (EnvConfigFiles::builder(), false);
    for (kind, path) in profile_paths(named_file) {
        let size = path.metadata().ok().filter(|file| file.is_file()).map(|file| file.len());
        let text = size.and_then(|_| ebb_values::read_small_file(&path).ok());
        if let Some(text) = text.filter(|text| Some(text.len() as u64) != size) {
            (files, has_mark) = (files.with_contents(kind, text), true);
        } else if size.is_some() || named_file.is_some() {
            files = files.with_file(kind, path);
        }
    }
    if has_mark || named_file.is_some() { files.build() } else { EnvConfigFiles::default() }
}

/// Reads profile files, and selects the profile `name`. The error has the file and the line.
pub(super) async fn load_profiles(
    files: &EnvConfigFiles,
    name: &str,
) -> Result<ProfileSet, String> {
    let (fs, variables) = Default::default();
    let loaded = aws_config::profile::load(&fs, &variables, files, Some(name.to_owned().into()));
    loaded.await.map_err(|error| {
        let cause = std::error::Error::source(&error).map_or(String::new(), |c| format!(": {c}"));
        format!("{error}{cause}").replace("\n ", "")
    })
}

/// Returns the region that the settings name.
pub(super) fn region(
    config: &BucketConfig,
    profiles: &ProfileSet,
) -> Result<Option<String>, String> {
    if config.region.is_some() {
        return Ok(config.region.clone());
    }
    for name in ["AWS_REGION", "AWS_DEFAULT_REGION"] {
        if let Some(region) = variable(name, fits_in_header)? {
            return Ok(Some(region));
        }
    }
    let region = profiles.get("region").unwrap_or_default();
    let region = checked("the profile's region", region, fits_in_header)?;
    Ok((!region.is_empty()).then(|| region.to_owned()))
}

/// Returns the endpoint that the settings name. The SDK would skip a bad one, and turn to AWS.
pub(super) fn endpoint(
    config: &BucketConfig,
    profiles: &ProfileSet,
) -> Result<Option<String>, String> {
    let as_url = |name: &str, url: String| match url
        .parse::<hyper::Uri>()
        .ok()
        .as_ref()
        .and_then(hyper::Uri::scheme_str)
    {
        Some("http" | "https") => Ok(url),
        _ => Err(format!("{name} is no URL: write http://HOST:PORT or https://HOST")),
    };
    if config.endpoint.is_some() {
        return Ok(config.endpoint.clone());
    }
    for name in ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"] {
        if let Some(url) = variable(name, fits_in_header)? {
            return as_url(name, url).map(Some);
        }
    }
    let url = profiles.get("endpoint_url").map(str::to_owned);
    url.map(|url| as_url("the profile's endpoint_url", url)).transpose()
}

/// Checks the variable that the SDK puts into its `User-Agent`, with any white space.
pub(super) fn check_user_agent() -> Result<(), String> {
    match std::env::var("AWS_EXECUTION_ENV").is_ok_and(|value| !value.chars().all(is_text)) {
        true => Err("AWS_EXECUTION_ENV has a line break or another control character".to_owned()),
        false => Ok(()),
    }
}

/// Whether the profile's `addressing_style` is `path`. `None`: it has none, or `auto`. The SDK
/// doesn't read that setting.
pub(super) fn path_style_of_profile(profiles: &ProfileSet) -> Option<bool> {
    let mut settings = profiles.get("s3")?.lines().filter_map(|line| line.split_once('='));
    match settings.rfind(|(name, _)| name.trim() == "addressing_style")?.1.trim() {
        "path" => Some(true),
        "virtual" => Some(false),
        _ => None,
    }
}
