//! Signs a request to Azure with the account's key.
//!
//! reqsign can do that too, but it sorts the headers by their bytes. Azure has another order, and
//! so refuses reqsign's signature for a blob with the metadata `key_a` and `key1`.
//!
//! Sources: Microsoft's page "Authorize with Shared Key", and for the order its Python client.

use aws_smithy_types::base64;
use hyper::http::{HeaderValue, request::Parts};
use reqsign_core::{Error, Result};
use ring::hmac;

use super::url_decode_listed_key;

/// The headers that are signed without their names, in this order.
const STANDARD_HEADERS: [&str; 11] = [
    "content-encoding",
    "content-language",
    "content-length",
    "content-md5",
    "content-type",
    "date",
    "if-modified-since",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "range",
];

/// Returns a text whose bytes sort as Azure sorts the name of a header: `-` is ignored, and `_`
/// comes before the digits. Our names have no other marks, and no two differ only in a `-`.
fn sort_key_of_header(name: &str) -> String {
    name.replace('-', "").replace('_', " ")
}

fn string_to_sign(request: &Parts, account: &str) -> String {
    let value_of = |name: &str| {
        let value = request.headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().trim().to_owned()
    };
    let mut lines = vec![request.method.to_string()];
    for name in STANDARD_HEADERS {
        let value = value_of(name);
        lines.push(if name == "content-length" && value == "0" { String::new() } else { value });
    }
    let mut names = Vec::from_iter(request.headers.keys().map(|name| name.as_str()));
    names.retain(|name| name.starts_with("x-ms-"));
    names.sort_by_cached_key(|name| sort_key_of_header(name));
    lines.extend(names.into_iter().map(|name| format!("{name}:{}", value_of(name))));
    lines.push(format!("/{account}{}", request.uri.path()));
    let query = request.uri.query().unwrap_or_default().split('&');
    let query = query.filter_map(|parameter| parameter.split_once('='));
    let mut query = Vec::from_iter(query.map(|(name, value)| (name.to_ascii_lowercase(), value)));
    query.sort();
    for (name, value) in query {
        lines.push(format!("{name}:{}", url_decode_listed_key(value, true)));
    }
    lines.join("\n")
}

/// Adds the date and the signature to a request. `key` is in base64, and `date` in HTTP's format.
pub(super) fn sign_with_account_key(
    request: &mut Parts,
    account: &str,
    key: &str,
    date: &str,
) -> Result<()> {
    let key = base64::decode(key)
        .map_err(|_| Error::credential_invalid("the account's key is not in base64"))?;
    request.headers.insert("x-ms-date", HeaderValue::from_str(date)?);
    let text = string_to_sign(request, account);
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes());
    let authorization = format!("SharedKey {account}:{}", base64::encode(signature));
    let mut authorization = HeaderValue::from_str(&authorization)?;
    authorization.set_sensitive(true);
    request.headers.insert("authorization", authorization);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_that_of_microsofts_client() {
        let request = hyper::http::Request::builder()
            .method("PUT")
            .uri("https://tide.blob.core.windows.net/c/a%20b?startFrom=x%2By%20z&comp=blocklist")
            .header("content-length", "0")
            .header("if-none-match", "*")
            .header("x-ms-version", "2026-02-06")
            .header("x-ms-meta-key1", "digit")
            .header("x-ms-meta-key_a", "mark")
            .header("x-ms-meta-keya", "letter")
            .header("x-ms-meta-key", "short");
        let (mut request, ()) = request.body(()).unwrap().into_parts();
        let date = "Fri, 02 Jan 2026 03:04:05 GMT";
        sign_with_account_key(&mut request, "tide", "a2V5", date).unwrap();
        let expected = "SharedKey tide:vIkvnRuskrWYay8rUaaNPVNYlyAKC5Uyef5kGUxH6UM=";
        assert_eq!(request.headers["authorization"], expected);
    }
}
