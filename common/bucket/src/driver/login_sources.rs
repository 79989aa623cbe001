//! The places where a login to Google or Azure looks for credentials, and why each has none.
//!
//! reqsign's own chain of providers only logs why one has failed. That log is off, because it has
//! secrets, too. So this chain returns the reasons in its error.

use std::fmt::Debug;

use reqsign_azure_storage as azure;
use reqsign_core::{Context, Error, ProvideCredential, ProvideCredentialDyn, Result};
use reqsign_google as google;

/// Maximum length of one source's reason, so that several fit into the text of an error.
const REASON_CHARS_MAX: usize = 140;

type Provider<C> = Box<dyn ProvideCredentialDyn<Credential = C>>;

/// Providers of credentials with their names, in the order in which they are asked.
#[derive(Debug)]
pub(super) struct LoginSources<C: Send + Sync + Unpin + 'static>(Vec<(&'static str, Provider<C>)>);

impl<C: Send + Sync + Unpin + 'static> LoginSources<C> {
    fn with(
        mut self,
        name: &'static str,
        provider: impl ProvideCredential<Credential = C>,
    ) -> Self {
        let provider: Provider<C> = Box::new(provider);
        self.0.push((name, provider));
        self
    }
}

pub(super) fn google_sources() -> LoginSources<google::Credential> {
    LoginSources(Vec::new())
        .with("gcloud's default credentials", GcloudDefaultCredentials)
        .with("machine identity", google::VmMetadataCredentialProvider::new())
        .with("gcloud", GcloudAccount)
}

pub(super) fn azure_sources() -> LoginSources<azure::Credential> {
    LoginSources(Vec::new())
        .with("variables", azure::EnvCredentialProvider::new())
        .with("az", azure::AzureCliCredentialProvider::new())
        .with("certificate", azure::ClientCertificateCredentialProvider::new())
        .with("service principal", azure::ClientSecretCredentialProvider::new())
        .with("pipeline", azure::AzurePipelinesCredentialProvider::new())
        .with("workload identity", azure::WorkloadIdentityCredentialProvider::new())
        .with("machine identity", azure::ImdsCredentialProvider::new())
}

/// The sources that never give the machine's own identity.
pub(super) fn azure_sources_from_variables() -> LoginSources<azure::Credential> {
    LoginSources(Vec::new())
        .with("certificate", azure::ClientCertificateCredentialProvider::new())
        .with("service principal", azure::ClientSecretCredentialProvider::new())
        .with("workload identity", azure::WorkloadIdentityCredentialProvider::new())
}

/// Returns an error's message and its context, such as an HTTP status. Leaves out the error's
/// source, which may quote a file of credentials or a reply with a token.
pub(super) fn describe_login_error(error: &Error) -> String {
    match error.context() {
        [] => error.to_string(),
        context => format!("{error} ({})", context.join(", ")),
    }
}

impl<C: Debug + Send + Sync + Unpin + 'static> ProvideCredential for LoginSources<C> {
    type Credential = C;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Self::Credential>> {
        let mut reasons = Vec::new();
        for (name, provider) in &self.0 {
            match provider.provide_credential_dyn(context).await {
                Ok(Some(credential)) => return Ok(Some(credential)),
                Err(error) if !error.is_command_unavailable() => {
                    let text = describe_login_error(&error);
                    let line = text.trim().lines().next().unwrap_or_default();
                    let reason: String = line.chars().take(REASON_CHARS_MAX).collect();
                    reasons.push(format!("{name}: {reason}"));
                }
                // The source isn't set up, or its program isn't installed.
                _ => {}
            }
        }
        if reasons.is_empty() {
            return Err(Error::credential_invalid("no credentials found"));
        }
        Err(Error::credential_invalid(reasons.join("; ")))
    }
}

/// The file of `gcloud auth application-default login`. reqsign's provider for this file doesn't
/// tell a login that has expired from no login.
#[derive(Debug)]
struct GcloudDefaultCredentials;

impl ProvideCredential for GcloudDefaultCredentials {
    type Credential = google::Credential;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Self::Credential>> {
        let in_home = context.env_var("HOME").map(|home| format!("{home}/.config"));
        let Some(dir) = context.env_var("XDG_CONFIG_HOME").or(in_home) else { return Ok(None) };
        let path = format!("{dir}/gcloud/application_default_credentials.json");
        if context.file_read(&path).await.is_err() {
            return Ok(None);
        }
        let file = google::FileCredentialProvider::new(path);
        file.provide_credential(context).await
    }
}

/// The account of `gcloud auth login`, which leaves no file that libraries read.
#[derive(Debug)]
struct GcloudAccount;

impl ProvideCredential for GcloudAccount {
    type Credential = google::Credential;

    async fn provide_credential(&self, context: &Context) -> Result<Option<Self::Credential>> {
        let arguments = ["config", "config-helper", "--format=json", "--min-expiry=10m"];
        let output = context.command_execute("gcloud", &arguments).await?;
        if !output.success() {
            return Err(Error::credential_invalid(String::from_utf8_lossy(&output.stderr)));
        }
        let said: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let field = |name: &str| said["credential"][name].as_str();
        let Some((token, expiry)) = field("access_token").zip(field("token_expiry")) else {
            return Ok(None);
        };
        let token = google::Token::new(token, Some(expiry.parse()?));
        Ok(Some(google::Credential::with_token(token)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Fixed(fn() -> Result<Option<u8>>);

    impl ProvideCredential for Fixed {
        type Credential = u8;

        async fn provide_credential(&self, _: &Context) -> Result<Option<Self::Credential>> {
            (self.0)()
        }
    }

    fn refusal() -> Result<Option<u8>> {
        let error = Error::credential_invalid("refused").with_context("http_status: 401");
        Err(error.with_source(std::io::Error::other("a secret")))
    }

    #[tokio::test]
    async fn a_failed_login_names_each_reason_and_no_secret() {
        let sources = LoginSources(Vec::new())
            .with("unset", Fixed(|| Ok(None)))
            .with("program", Fixed(|| Err(Error::command_unavailable("not installed"))))
            .with("service", Fixed(refusal));
        let context = Context::new();
        let error = sources.provide_credential(&context).await.unwrap_err();
        assert_eq!(describe_login_error(&error), "service: refused (http_status: 401)");
        let sources = sources.with("last", Fixed(|| Ok(Some(7))));
        assert_eq!(sources.provide_credential(&context).await.unwrap(), Some(7));
    }
}
