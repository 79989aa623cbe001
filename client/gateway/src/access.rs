//! Who may do what (R126). s3s checks a request's signature with the secret from here; each handler
//! then asks its [`Caller`] about every inode that it reads, lists or changes.

use crate::server::Gateway;
use ebb_client::Attr;
use ebb_dataplane_protocol::auth::ClusterKey;
use ebb_s3::server::access::Signed;
use hyper::header::AUTHORIZATION;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{Credentials, S3Auth, SecretKey};
use s3s::{S3Result, s3_error};
use std::sync::Arc;

/// The beginning of the operator's access key.
const OPERATOR: &str = "EBBGW";

/// The credentials of an S3 client.
#[derive(Clone)]
pub struct S3Key {
    /// For `AWS_ACCESS_KEY_ID`.
    pub access: String,
    /// For `AWS_SECRET_ACCESS_KEY`.
    pub secret: String,
}

impl S3Key {
    /// The key that may do everything at a gateway. It doesn't give the cluster's key away.
    pub fn of_operator(key: &ClusterKey) -> Self {
        let name = hex::encode_upper(&key.sign(&[b"ebb-gateway-access"])[..8]);
        let secret = hex::encode(key.sign(&[b"ebb-gateway-secret"]));
        Self { access: format!("{OPERATOR}{name}"), secret }
    }
}

/// Whether an access key is one for gateways, and so not for the bucket.
pub fn is_gateway_key(access: &str) -> bool {
    access.starts_with(OPERATOR)
}

/// What a request does with an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    Read,
    Write,
}

/// Who has signed a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) name: String,
}

impl Caller {
    /// Refuses what the caller may not do with an inode. The operator may do everything.
    pub(crate) fn may(&self, _: &Attr, _: Right) -> S3Result<()> {
        Ok(())
    }
}

pub(crate) struct Access {
    operator: S3Key,
}

impl Access {
    pub(crate) fn new(key: &ClusterKey) -> Self {
        Self { operator: S3Key::of_operator(key) }
    }
}

impl Gateway {
    /// The caller of a request whose signature is right.
    pub(crate) async fn caller(&self, signed: Option<&Credentials>) -> S3Result<Caller> {
        match signed {
            Some(key) if key.access_key == self.access.operator.access => {
                Ok(Caller { name: "operator".into() })
            }
            _ => Err(s3_error!(AccessDenied)),
        }
    }
}

/// What s3s asks before it calls a handler.
pub(crate) struct Gate(pub(crate) Arc<Gateway>);

#[async_trait::async_trait]
impl S3Auth for Gate {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let operator = &self.0.access.operator;
        match access_key == operator.access {
            true => Ok(operator.secret.as_str().into()),
            false => Err(s3_error!(InvalidAccessKeyId, "`ebb env` prints the key for a gateway")),
        }
    }
}

#[async_trait::async_trait]
impl S3Access for Gate {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        // s3s doesn't look at the date of such a request, so it could be replayed for ever. A URL
        // of that version has an end, and boto3 makes them by default.
        let mut signatures = cx.headers().get_all(AUTHORIZATION).iter();
        if signatures.any(|value| !value.as_bytes().starts_with(b"AWS4-")) {
            return Err(s3_error!(AccessDenied, "sign requests with version 4"));
        }
        Signed.check(cx).await
    }
}
