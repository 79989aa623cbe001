//! The variables that logins to Google and Azure read, and the form that each must have.
//!
//! A login refuses a bad value by its variable's name, and never quotes it. reqsign would pass over
//! that source and use another identity. It also panics if any variable of the process isn't UTF-8.

use std::collections::HashMap;

use aws_smithy_types::base64;

/// Names and values. No value is empty, or has white space around it.
pub(super) type Variables = HashMap<String, String>;

/// What a value must be. The text completes "the variable must be".
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Form {
    #[error("one word of ASCII, without quotes")]
    Word,
    #[error("one line of UTF-8")]
    Line,
    #[error("the path of a file, in UTF-8")]
    Path,
    #[error("the account's key, in base64")]
    Key,
    #[error("a shared access signature: only the part of its URL after the `?`")]
    Signature,
    #[error("settings of the form NAME=VALUE with `;` between them, and any key in base64")]
    ConnectionString,
}

pub(super) const GOOGLE_FORMS: &[(&str, Form)] = &[
    ("GOOGLE_APPLICATION_CREDENTIALS", Form::Path),
    ("GOOGLE_CLOUD_QUOTA_PROJECT", Form::Word),
    ("GCE_METADATA_HOST", Form::Word),
    ("STORAGE_EMULATOR_HOST", Form::Word),
];

pub(super) const AZURE_FORMS: &[(&str, Form)] = &[
    ("AZURE_STORAGE_KEY", Form::Key),
    ("AZURE_STORAGE_ACCOUNT_KEY", Form::Key),
    ("AZURE_STORAGE_SAS_TOKEN", Form::Signature),
    ("AZURE_STORAGE_CONNECTION_STRING", Form::ConnectionString),
    ("AZURE_STORAGE_BEARER_TOKEN", Form::Word),
    ("AZURE_AUTHORITY_HOST", Form::Word),
    ("AZURE_TENANT_ID", Form::Word),
    ("AZURE_CLIENT_ID", Form::Word),
    ("AZURE_CLIENT_SECRET", Form::Line),
    ("AZURE_CLIENT_CERTIFICATE_PATH", Form::Path),
    ("AZURE_FEDERATED_TOKEN_FILE", Form::Path),
];

impl Form {
    pub(super) fn fits(self, value: &str) -> bool {
        match self {
            Self::Word => value.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '"' | '\'')),
            Self::Line => !value.contains(|c: char| c.is_control() || c == '\u{fffd}'),
            // An error would quote a file's JSON, with its private key, as a path.
            Self::Path => Self::Line.fits(value) && !value.starts_with('{'),
            Self::Key => base64::decode(value).is_ok(),
            Self::Signature => {
                Self::Word.fits(value) && value.contains("sig=") && !value.contains("://")
            }
            // A key alone also has the form NAME=VALUE.
            Self::ConnectionString => {
                !Self::Key.fits(value)
                    && connection_settings(value).all(|setting| match setting {
                        Some(("AccountKey", key)) => Self::Key.fits(key),
                        Some(("SharedAccessSignature", signature)) => {
                            Self::Signature.fits(signature)
                        }
                        Some((name, value)) => Self::Word.fits(name) && Self::Word.fits(value),
                        None => false,
                    })
            }
        }
    }
}

/// The names and values in one of Azure's connection strings. `None` is a setting without `=`.
pub(super) fn connection_settings(text: &str) -> impl Iterator<Item = Option<(&str, &str)>> {
    let settings = text.split(';').filter(|setting| !setting.trim().is_empty());
    settings.map(|setting| setting.split_once('=').map(|(name, value)| (name.trim(), value.trim())))
}

/// Says what is wrong with the first variable that lacks its form.
pub(super) fn find_bad_variable(variables: &Variables, forms: &[(&str, Form)]) -> Option<String> {
    forms.iter().find_map(|&(name, form)| {
        (!form.fits(variables.get(name)?)).then(|| format!("{name} must be {form}"))
    })
}

fn trimmed(name: &str, value: &str) -> Option<(String, String)> {
    (!value.trim().is_empty()).then(|| (name.trim().to_owned(), value.trim().to_owned()))
}

/// Bytes that aren't UTF-8 become U+FFFD, which fits no form.
pub(super) fn variables_of_process() -> Variables {
    std::env::vars_os()
        .filter_map(|(name, value)| trimmed(name.to_str()?, &value.to_string_lossy()))
        .collect()
}

/// Reads lines of the form `NAME=VALUE`, as a shell's file of variables has them.
pub(super) fn variables_of_file(text: &str) -> Variables {
    let variable = |line: &str| {
        let (name, value) = line.trim().trim_start_matches("export ").split_once('=')?;
        trimmed(name, value.trim().trim_matches(['"', '\'']))
    };
    text.lines().filter_map(variable).collect()
}
