//! Decides which requests are served, after s3s has checked their signatures.
//!
//! A signature of version 4 covers only the headers that it lists. As in S3, a request with any
//! other `x-amz-` header is refused. Otherwise the holder of a presigned PUT could add
//! `x-amz-copy-source`, and read any object. A signature of version 2 covers all these headers.

use std::sync::Arc;

use hyper::{
    Method,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap},
};
use s3s::{
    S3Result,
    access::{S3Access, S3AccessContext},
    s3_error,
};

/// A callback in a request's extensions. It is called once the request's signature is verified.
#[derive(Clone)]
pub struct OnAuthenticated(pub Arc<dyn Fn() + Send + Sync>);

pub struct RequireSignature;

#[async_trait::async_trait]
impl S3Access for RequireSignature {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        if cx.credentials().is_none() {
            return Err(s3_error!(AccessDenied, "Signature is required"));
        }
        if let Some(name) =
            find_unsigned_amz_header(cx.uri().query().unwrap_or_default(), cx.headers())
        {
            return Err(s3_error!(AccessDenied, "the signature does not cover the header {name}"));
        }
        if let Some(OnAuthenticated(proved)) = cx.extensions_mut().get() {
            proved();
        }
        Ok(())
    }
}

/// Finds an `x-amz-` header that the request's signature doesn't cover. A request may have several
/// lists of signed headers, and the s3s library has checked only one list. So a header counts as
/// signed only if it is in all lists.
fn find_unsigned_amz_header<'h>(query: &str, headers: &'h HeaderMap) -> Option<&'h str> {
    let in_query = form_urlencoded::parse(query.as_bytes());
    let in_query = in_query.filter(|(name, _)| name == "X-Amz-SignedHeaders");
    let mut lists: Vec<String> = in_query.map(|(_, list)| list.into_owned()).collect();
    for value in headers.get_all(AUTHORIZATION) {
        let text = String::from_utf8_lossy(value.as_bytes());
        let rests = text.split("SignedHeaders=").skip(1);
        lists.extend(rests.filter_map(|rest| rest.split(',').next()).map(str::to_owned));
    }
    let is_signed = |name: &str| lists.iter().all(|list| list.split(';').any(|n| n == name));
    // `x-amz-content-sha256` needn't be among the signed headers, because an attacker gains nothing
    // by setting it. If the signature covers the body's hash, this header can't be changed.
    // Otherwise the header only causes an extra check of the body.
    let matters = |name: &str| name.starts_with("x-amz-") && name != "x-amz-content-sha256";
    headers.keys().map(|name| name.as_str()).find(|name| matters(name) && !is_signed(name))
}

/// Whether a request is an upload from an HTML form. The s3s library would read the whole file of
/// such a request into memory, even without a signature.
pub fn is_form_upload(method: &Method, headers: &HeaderMap) -> bool {
    let names_form = |text: &[u8]| text.to_ascii_lowercase().starts_with(b"multipart/form-data");
    let mut types = headers.get_all(CONTENT_TYPE).into_iter();
    method == Method::POST && types.any(|value| names_form(value.as_bytes().trim_ascii()))
}
