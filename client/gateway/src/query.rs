//! Handles the parameters in a URL's query that the library s3s overlooks. No I/O.
//!
//! An SDK that presigns a URL moves the request's `x-amz-` headers into the query. S3 treats these
//! parameters as headers.

use hyper::header::HeaderValue;
use hyper::{HeaderMap, Uri};
use s3s::{S3Result, s3_error};

fn parameters(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// Adds each `x-amz-` parameter of the query to `headers`, unless a header has that name.
///
/// A signature of version 4 covers the query, so a handler may call this. A signature of version 2
/// covers only the headers, so [`add_amz_parameters_if_signed_with_v2`] has already added them.
pub(crate) fn add_amz_parameters(uri: &Uri, headers: &mut HeaderMap) -> S3Result<()> {
    for (name, value) in parameters(uri) {
        let name = name.to_ascii_lowercase();
        if name.starts_with("x-amz-") {
            let value = HeaderValue::from_bytes(value.as_bytes()).ok();
            let added = value
                .and_then(|value| headers.try_entry(name.as_str()).ok()?.or_try_insert(value).ok());
            added.ok_or_else(|| s3_error!(InvalidArgument, "{name:?} is no valid header"))?;
        }
    }
    Ok(())
}

/// Prepares a presigned URL of version 2 for s3s, which checks the signature against the headers.
pub(crate) fn add_amz_parameters_if_signed_with_v2<B>(
    request: &mut hyper::Request<B>,
) -> S3Result<()> {
    if parameters(request.uri()).any(|(name, _)| name == "Signature") {
        add_amz_parameters(&request.uri().clone(), request.headers_mut())?;
    }
    Ok(())
}

/// Fails if s3s has taken the request for `operation`, although its query asks for another call.
/// Otherwise a part or an empty body would replace the object, or GetPart would return XML.
pub(crate) fn check_operation(operation: &str, uri: &Uri) -> S3Result<()> {
    let foreign: &[&str] = match operation {
        "PutObject" => &["uploadId", "partNumber", "x-amz-copy-source"],
        "UploadPart" => &["x-amz-copy-source"],
        "ListParts" => &["part"],
        _ => return Ok(()),
    };
    match parameters(uri).find(|(name, _)| foreign.iter().any(|f| name.eq_ignore_ascii_case(f))) {
        Some((name, _)) => {
            Err(s3_error!(NotImplemented, "the gateway has no such call with {name} in its URL"))
        }
        None => Ok(()),
    }
}
