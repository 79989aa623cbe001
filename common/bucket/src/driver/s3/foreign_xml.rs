//! Corrects the name of a reply's root element before the SDK parses it.
//!
//! The Rust SDK checks this name, other SDKs do not, so some servers have it wrong: moto sends
//! `CompleteMultipartUploadResponse`, rclone `InitiateMultipartUpload`. `<Error>` is kept, and
//! nothing except the root's name changes. Only a listing of versions gets another change.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use aws_sdk_s3::{
    config::{ConfigBag, Intercept, RuntimeComponents},
    error::BoxError,
    primitives::SdkBody,
};
use aws_smithy_runtime_api::client::interceptors::{
    context::BeforeDeserializationInterceptorContextMut, dyn_dispatch_hint,
};
use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};

/// Maximum length of an XML reply that is read, in bytes. The largest normal reply, a page of
/// parts, has about 300 KiB.
const REPLY_BYTES_MAX: usize = 4 << 20;

/// An SDK interceptor that renames the root element of an XML reply to the name that the SDK
/// expects, if the element has one of the known aliases.
#[derive(Debug, Clone, Copy)]
pub(super) struct XmlReplyInterceptor {
    expected_root_name: &'static str,
    root_name_aliases: &'static [&'static str],
}

pub(super) const CREATE_MULTIPART_INTERCEPTOR: XmlReplyInterceptor = XmlReplyInterceptor {
    expected_root_name: "InitiateMultipartUploadResult",
    root_name_aliases: &["InitiateMultipartUpload", "InitiateMultipartUploadResponse"],
};
pub(super) const COMPLETE_MULTIPART_INTERCEPTOR: XmlReplyInterceptor = XmlReplyInterceptor {
    expected_root_name: "CompleteMultipartUploadResult",
    root_name_aliases: &["CompleteMultipartUpload", "CompleteMultipartUploadResponse"],
};
pub(super) const LIST_PARTS_INTERCEPTOR: XmlReplyInterceptor = XmlReplyInterceptor {
    expected_root_name: "ListPartsResult",
    root_name_aliases: &["ListParts", "ListPartsResponse"],
};
/// The interceptor for replies to ListObjectVersions. It also applies
/// [`delete_markers_as_versions`].
pub(super) const LIST_VERSIONS_INTERCEPTOR: XmlReplyInterceptor = XmlReplyInterceptor {
    expected_root_name: "ListVersionsResult",
    root_name_aliases: &["ListObjectVersionsResult", "ListObjectVersionsResponse"],
};
/// The interceptor for replies to GetObjectTagging. It only limits the reply's length, as does
/// `GET_ACL_INTERCEPTOR`. The limit is needed because a server that doesn't support tags or ACLs
/// may answer with the whole object.
pub(super) const GET_TAGGING_INTERCEPTOR: XmlReplyInterceptor =
    XmlReplyInterceptor { expected_root_name: "Tagging", root_name_aliases: &[] };
pub(super) const GET_ACL_INTERCEPTOR: XmlReplyInterceptor =
    XmlReplyInterceptor { expected_root_name: "AccessControlPolicy", root_name_aliases: &[] };

#[dyn_dispatch_hint]
impl Intercept for XmlReplyInterceptor {
    fn name(&self) -> &'static str {
        "ebb-root-name"
    }

    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let body = context.response_mut().body_mut();
        let inner = std::mem::replace(body, SdkBody::taken());
        let renamed = XmlReplyRewriter {
            inner,
            buffered_bytes: BytesMut::new(),
            interceptor: *self,
            is_fully_read: false,
        };
        *body = SdkBody::from_body_1_x(renamed);
        Ok(())
    }
}

struct XmlReplyRewriter {
    inner: SdkBody,
    buffered_bytes: BytesMut,
    interceptor: XmlReplyInterceptor,
    is_fully_read: bool,
}

impl Body for XmlReplyRewriter {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        while !self.is_fully_read {
            match ready!(Body::poll_frame(Pin::new(&mut self.inner), cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffered_bytes.extend_from_slice(&data);
                    }
                    if self.buffered_bytes.len() > REPLY_BYTES_MAX {
                        return Poll::Ready(Some(Err("the reply is too long".into())));
                    }
                }
                Some(Err(e)) => return Poll::Ready(Some(Err(e))),
                None => {
                    self.is_fully_read = true;
                    let mut reply = self.buffered_bytes.split().freeze();
                    let root_name = self.interceptor.expected_root_name;
                    if root_name == LIST_VERSIONS_INTERCEPTOR.expected_root_name {
                        reply = delete_markers_as_versions(reply);
                    }
                    return Poll::Ready(Some(Ok(Frame::data(
                        self.interceptor.rename_root_element(reply),
                    ))));
                }
            }
        }
        Poll::Ready(None)
    }
}

/// Turns each delete marker of a listing into a version of size -1. The SDK would put them into two
/// lists, and only their order tells which of two changes in the same second was the last.
fn delete_markers_as_versions(reply: Bytes) -> Bytes {
    let Ok(text) = std::str::from_utf8(&reply) else { return reply };
    let opened = text.replace("<DeleteMarker>", "<Version>");
    // If the marker has a size of its own, the SDK takes the last one.
    opened.replace("</DeleteMarker>", "<Size>-1</Size></Version>").into()
}

impl XmlReplyInterceptor {
    fn rename_root_element(&self, reply: Bytes) -> Bytes {
        let Ok(text) = std::str::from_utf8(&reply) else { return reply };
        // The root's name follows the first `<` that does not begin `<?` or `<!`.
        let root = text.match_indices('<').map(|(at, _)| &text[at + 1..]);
        let mut root = root.filter(|rest| !rest.starts_with(['?', '!']));
        let Some(rest) = root.next() else { return reply };
        let end = rest.find(|c: char| c.is_whitespace() || c == '>' || c == '/');
        let name = &rest[..end.unwrap_or(rest.len())];
        if !self.root_name_aliases.contains(&name) {
            return reply;
        }
        let opened =
            text.replacen(&format!("<{name}"), &format!("<{}", self.expected_root_name), 1);
        opened.replace(&format!("</{name}>"), &format!("</{}>", self.expected_root_name)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_markers_keep_their_place_among_versions() {
        let reply = Bytes::from_static(b"<DeleteMarker>a</DeleteMarker><Version>b</Version>");
        let wanted = "<Version>a<Size>-1</Size></Version><Version>b</Version>";
        assert_eq!(delete_markers_as_versions(reply), wanted);
    }

    #[test]
    fn only_the_roots_name_changes() {
        let renamed = |text: &'static str| {
            COMPLETE_MULTIPART_INTERCEPTOR.rename_root_element(Bytes::from_static(text.as_bytes()))
        };
        let reply = "<?xml version=\"1.0\"?>\n<CompleteMultipartUploadResponse xmlns=\"x\"><Key>\
                     a</Key></CompleteMultipartUploadResponse>";
        let wanted = "<?xml version=\"1.0\"?>\n<CompleteMultipartUploadResult xmlns=\"x\"><Key>\
                      a</Key></CompleteMultipartUploadResult>";
        assert_eq!(renamed(reply), wanted);
        for same in [wanted, "<Error><Code>InternalError</Code></Error>", "", "<", "plain <?", "<a"]
        {
            assert_eq!(renamed(same), same);
        }
    }
}
