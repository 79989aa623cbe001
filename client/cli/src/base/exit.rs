//! Errors of commands and their exit codes.
//!
//! | code | means |
//! |---|---|
//! | 0 | done |
//! | 1 | failed; the message says why |
//! | 2 | wrong usage (clap's own) |
//! | 3 | no cluster found: it doesn't run, or the address, the key or the version is wrong |
//! | 4 | S3 refuses or doesn't answer |
//! | 5 | refused, because dirty data would be lost, or a deadline has passed |
//! | 6 | the token doesn't allow it, has ended, or was revoked |

use super::output::{print_note_lines, replace_control_chars};
use ebb_client::ClientError;
use ebb_controller::ControllerError;
use ebb_dataplane_protocol::{ReplyStatus, WrongReply};
use ebb_metaplane_protocol::FsError;
use ebb_rpc::RpcError;
use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

/// The exit code of a command that was denied, because the user's access token doesn't allow the
/// command.
pub const EXIT_CODE_DENIED: u8 = 6;

/// Prints the error, if there is one, and returns the program's exit code.
pub fn report_result(result: Result<(), CliError>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.code == 0 => ExitCode::SUCCESS,
        Err(error) => {
            print_note_lines(&format!("ebb: {}", error.message));
            ExitCode::from(error.code())
        }
    }
}

/// An error message for the user, with an exit code.
///
/// A message may have a name that another user has chosen. So its line feeds become `?`, like all
/// control characters. Only the methods that say so begin a new line.
#[derive(Debug)]
pub struct CliError {
    message: String,
    code: u8,
}

impl Display for CliError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl CliError {
    /// Creates the error for a general failure (exit code 1).
    pub fn new(message: impl Display) -> Self {
        Self::with_code(message, 1)
    }
    /// Creates the error for a cluster that can't be found or reached (exit code 3).
    pub fn no_cluster(message: impl Display) -> Self {
        Self::with_code(message, 3)
    }
    /// Creates the error for a request that S3 refused or didn't answer (exit code 4).
    pub fn s3(message: impl Display) -> Self {
        Self::with_code(message, 4)
    }
    /// Creates the error for a command that stopped because it would lose data, or because its
    /// deadline passed (exit code 5).
    pub fn data_at_risk(message: impl Display) -> Self {
        Self::with_code(message, 5)
    }
    /// Creates the error for wrong arguments that clap can't detect itself (exit code 2).
    pub fn usage(message: impl Display) -> Self {
        Self::with_code(message, 2)
    }
    /// Creates the error for a failure with a local file (exit code 1).
    pub fn at_path(path: &Path, why: impl Display) -> Self {
        Self::new(why).context(path.display())
    }

    /// Creates the error for a wrong argument that names a local file (exit code 2).
    pub fn usage_at_path(path: &Path, why: impl Display) -> Self {
        Self::usage(why).context(path.display())
    }

    /// Creates the error for a failed write to standard output. A closed pipe, as after `head`,
    /// gets exit code 0, so the command ends silently.
    pub fn from_stdout_error(e: &std::io::Error) -> Self {
        let code = u8::from(e.kind() != std::io::ErrorKind::BrokenPipe);
        Self::with_code(format!("cannot print: {e}"), code)
    }
    /// Returns the code with which the program exits after this error.
    pub fn code(&self) -> u8 {
        self.code
    }
    /// Whether the command has found no cluster that lets it in.
    pub fn is_no_access(&self) -> bool {
        [Self::no_cluster("").code, EXIT_CODE_DENIED].contains(&self.code)
    }
    /// Creates an error with any exit code, for example the code of a child process that failed.
    pub fn with_code(message: impl Display, code: u8) -> Self {
        Self { message: replace_control_chars(&message.to_string()), code }
    }
    /// Creates an error that keeps the lines of `text`. Only for a text that no other user can
    /// influence, such as a quote from a configuration file, or another [`CliError`].
    pub fn from_lines(text: &str, code: u8) -> Self {
        let message = Vec::from_iter(text.lines().map(replace_control_chars)).join("\n");
        Self { message, code }
    }
    /// Adds exactly one line to the message.
    pub fn with_line(mut self, line: &str) -> Self {
        self.message.push('\n');
        self.message += &replace_control_chars(line);
        self
    }
    /// Adds exactly one indented line for each item.
    pub fn with_list(self, items: impl IntoIterator<Item = String>) -> Self {
        items.into_iter().fold(self, |error, item| error.with_line(&format!("  {item}")))
    }
    /// Adds exactly one indented line for each path, with the reason why it is named.
    pub fn with_paths(self, paths_and_reasons: &[(String, String)]) -> Self {
        self.with_list(paths_and_reasons.iter().map(|(path, why)| format!("{path}: {why}")))
    }

    /// Puts the name of the failed operation in front of the message.
    pub fn context(mut self, what: impl Display) -> Self {
        self.message = format!("{}: {}", replace_control_chars(&what.to_string()), self.message);
        self
    }
}

impl From<RpcError> for CliError {
    fn from(e: RpcError) -> Self {
        match e {
            RpcError::WrongKey { .. } | RpcError::Connect { .. } | RpcError::NoLeader { .. } => {
                Self::no_cluster(format!(
                    "{e}; is the cluster running, with a majority of its metadata servers? \
                     `ebb up` starts a local one"
                ))
            }
            RpcError::Version { .. } => Self::no_cluster(e),
            RpcError::Status { status: ReplyStatus::Forbidden, message, .. } => {
                FsError::Denied(message).into()
            }
            e => Self::new(e),
        }
    }
}

impl From<ClientError> for CliError {
    fn from(e: ClientError) -> Self {
        match e {
            ClientError::Fs(e) => e.into(),
            ClientError::WrongKey(text) | ClientError::Version(text) => Self::no_cluster(text),
            ClientError::Metadata(text) => {
                Self::no_cluster(format!("{text}; is the cluster running? (`ebb status`)"))
            }
            e => Self::new(e),
        }
    }
}

impl From<FsError> for CliError {
    fn from(e: FsError) -> Self {
        match e {
            FsError::S3Unavailable(_) | FsError::S3Refused(_) => Self::s3(e),
            FsError::Denied(_) => Self::with_code(e, EXIT_CODE_DENIED),
            e => Self::new(e),
        }
    }
}

impl From<WrongReply> for CliError {
    fn from(e: WrongReply) -> Self {
        Self::new(e)
    }
}

impl From<ControllerError> for CliError {
    fn from(e: ControllerError) -> Self {
        match e {
            ControllerError::Meta(e) => e.into(),
            ControllerError::Refused(e) => e.into(),
            e @ ControllerError::Tuning { .. } => Self::from_lines(&e.to_string(), 2),
            e @ ControllerError::BadConfig { .. } => Self::from_lines(&e.to_string(), 1),
            e => Self::new(e),
        }
    }
}
