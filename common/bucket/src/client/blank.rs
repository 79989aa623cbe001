//! Handles keys that consist only of white space. S3 and file names allow them, but the SDK treats
//! them as missing. Such a key is passed to the SDK with a mark before it, which is removed from
//! the path before the request is signed.

use aws_sdk_s3::{
    config::{ConfigBag, Intercept, RuntimeComponents},
    error::BoxError,
};
use aws_smithy_runtime_api::client::interceptors::{
    context::BeforeTransmitInterceptorContextMut, dyn_dispatch_hint,
};

/// The character that is put before a key of only white space, so that the SDK accepts the key. It
/// is from a private plane of Unicode, so real names hardly ever have it.
const BLANK_KEY_MARKER: char = '\u{10EBB0}';
/// [`BLANK_KEY_MARKER`] as it appears in a request's percent-encoded path.
const BLANK_KEY_MARKER_ENCODED: &str = "%F4%8E%AE%B0";

/// Escapes a key that the SDK would treat as missing, by putting [`BLANK_KEY_MARKER`] before its
/// last component.
pub(super) fn mark(key: String) -> String {
    // A name that already looks escaped gets a second marker character, so that removing one marker
    // restores the name.
    let (before, name) = key.split_at(key.rfind('/').map_or(0, |slash| slash + 1));
    if key.trim().is_empty() || is_marked(name) {
        format!("{before}{BLANK_KEY_MARKER}{name}")
    } else {
        key
    }
}

/// Whether a key's last component consists of [`BLANK_KEY_MARKER`] characters followed only by
/// white space.
fn is_marked(name: &str) -> bool {
    name.starts_with(BLANK_KEY_MARKER)
        && name.trim_start_matches(BLANK_KEY_MARKER).trim().is_empty()
}

/// Removes the [`BLANK_KEY_MARKER`] character from a request's URI. `None`: the URI has no such
/// escape.
fn remove_marker_from_uri(uri: &str) -> Option<String> {
    let path = uri.split('?').next()?;
    let at = path.rfind('/')? + 1;
    let after = uri[at..].strip_prefix(BLANK_KEY_MARKER_ENCODED)?;
    is_marked(&crate::client::decode(&path[at..], true)).then(|| format!("{}{after}", &uri[..at]))
}

/// An SDK interceptor that removes [`BLANK_KEY_MARKER`] from a request's path before the request is
/// signed.
#[derive(Debug)]
pub(super) struct BlankKeyUnescaper;

#[dyn_dispatch_hint]
impl Intercept for BlankKeyUnescaper {
    fn name(&self) -> &'static str {
        "ebb-blank-keys"
    }

    fn modify_before_signing(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let request = context.request_mut();
        if let Some(uri) = remove_marker_from_uri(request.uri()) {
            request.set_uri(uri)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_matches_its_form_in_a_path() {
        let encoded: String =
            BLANK_KEY_MARKER.to_string().bytes().map(|b| format!("%{b:02X}")).collect();
        assert_eq!(encoded, BLANK_KEY_MARKER_ENCODED);
        assert_eq!(mark("a ".to_owned()), "a ");
        assert_eq!(mark(" \u{3000}".to_owned()), format!("{BLANK_KEY_MARKER} \u{3000}"));
    }

    #[test]
    fn each_key_reaches_the_bucket_as_it_is() {
        let uri = |key: &str| {
            format!(
                "http://s3/b/{}?x=/",
                key.replace(BLANK_KEY_MARKER, BLANK_KEY_MARKER_ENCODED).replace(' ', "%20")
            )
        };
        for key in [" ", "a/ ", "M", "M ", "MM ", "a/M", "a/M ", "M/a", "a/Mb", "M /M", "a/M/"] {
            let key = key.replace('M', &BLANK_KEY_MARKER.to_string());
            let sent = uri(&mark(key.clone()));
            assert_eq!(remove_marker_from_uri(&sent).unwrap_or(sent), uri(&key));
        }
    }
}
