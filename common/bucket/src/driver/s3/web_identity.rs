//! Exchanges a web identity token, such as that of a Kubernetes service account, for credentials.
//!
//! The AWS SDK has a provider for this, but that provider doesn't work with MinIO:
//!
//! - it refuses a reply without a user's ARN;
//! - it requires a role;
//! - it doesn't know that non-AWS servers offer their Security Token Service (STS) at the S3 port.

use std::time::SystemTime;

use aws_config::profile::ProfileSet;
use aws_credential_types::provider::{self, error::CredentialsError};
use aws_sdk_s3::config::Credentials;

use super::connect::AwsConnectionSettings;
use crate::driver::env_variable;

/// The settings for exchanging a web identity token for credentials, from the environment or the
/// AWS profile.
pub(super) struct WebIdentity {
    token_file: String,
    /// The ARN of the role to assume. MinIO needs no role if the token names a policy.
    role_arn: Option<String>,
    role_session_name: Option<String>,
}

impl WebIdentity {
    /// Reads the web identity settings. `None` if no token file is configured, or if the profile
    /// has other credentials, which take precedence in the SDK's order.
    pub(super) fn find(profiles: &ProfileSet) -> Option<Self> {
        let setting = |name: &str| profiles.get(name).map(str::to_owned);
        if let Some(token_file) = setting("web_identity_token_file") {
            let (role, session) = (setting("role_arn"), setting("role_session_name"));
            return Some(Self { token_file, role_arn: role, role_session_name: session });
        }
        let others = [
            "aws_access_key_id",
            "credential_process",
            "role_arn",
            "sso_role_name",
            "login_session",
        ];
        if others.into_iter().any(|name| profiles.get(name).is_some()) {
            return None;
        }
        Some(Self {
            token_file: env_variable("AWS_WEB_IDENTITY_TOKEN_FILE")?,
            role_arn: env_variable("AWS_ROLE_ARN"),
            role_session_name: env_variable("AWS_ROLE_SESSION_NAME"),
        })
    }

    pub(super) async fn credentials(self, connectors: &AwsConnectionSettings) -> provider::Result {
        let token = crate::driver::read_secret_file(&self.token_file).await.map_err(|e| {
            CredentialsError::provider_error(format!("the token file {}: {e}", self.token_file))
        })?;
        let mut config = aws_sdk_sts::config::Builder::from(&connectors.sdk_config().await);
        // Non-AWS servers offer their Security Token Service (STS) at the S3 endpoint, so send the
        // request there. But never do so for an AWS role: the S3 server may be another company's,
        // and must not get an identity token that is valid at AWS.
        let is_at_s3 = !self.role_arn.as_deref().is_some_and(is_aws_role_arn)
            && env_variable("AWS_ENDPOINT_URL_STS").is_none();
        if let Some(endpoint) = connectors.endpoint.as_ref().filter(|_| is_at_s3) {
            config = config.endpoint_url(endpoint).http_client(connectors.s3_http_client.clone());
        }
        let reply = aws_sdk_sts::Client::from_conf(config.build())
            .assume_role_with_web_identity()
            .set_role_arn(self.role_arn)
            .role_session_name(self.role_session_name.unwrap_or_else(|| "ebbtide".to_owned()))
            .web_identity_token(token.trim())
            .send()
            .await
            .map_err(CredentialsError::provider_error)?;
        let Some(keys) = reply.credentials else {
            return Err(CredentialsError::provider_error("the token service sent no credentials"));
        };
        Ok(Credentials::new(
            keys.access_key_id,
            keys.secret_access_key,
            Some(keys.session_token),
            SystemTime::try_from(keys.expiration).ok(),
            "web-identity",
        ))
    }
}

/// Whether the ARN of a role names an account at AWS, which has twelve digits.
fn is_aws_role_arn(role: &str) -> bool {
    let account = role.split(':').nth(4).unwrap_or_default();
    role.starts_with("arn:aws") && account.len() == 12
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_at_aws_are_told_from_those_of_other_servers() {
        assert!(is_aws_role_arn("arn:aws:iam::123456789012:role/notebook"));
        assert!(is_aws_role_arn("arn:aws-cn:iam::123456789012:role/notebook"));
        assert!(!is_aws_role_arn("arn:minio:iam:::role/notebook"));
        assert!(!is_aws_role_arn("arn:aws:iam:::role/notebook"));
    }
}
