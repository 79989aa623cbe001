//! ListObjects, in both versions. A page costs the same in a bucket of any size.

use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::bucket::{Bucket, Object};
use crate::messages::{Refusal, Reply, Request, escape, xml_reply, xml_time};

const PAGE_ENTRIES_MAX: u64 = 1000;

/// The keys and common prefixes that come after `after`, in order. A prefix has no object.
fn entries<'b>(
    bucket: &'b Bucket,
    prefix: &str,
    delimiter: &str,
    after: &str,
) -> impl Iterator<Item = (&'b str, Option<&'b Object>)> {
    let start = if after < prefix { Included(prefix) } else { Excluded(after) };
    let mut rest = bucket.objects.range::<str, _>((start, Unbounded));
    let all = std::iter::from_fn(move || {
        let (key, object) = rest.next()?;
        let name = key.strip_prefix(prefix)?;
        let Some(cut) = name.find(delimiter).filter(|_| !delimiter.is_empty()) else {
            return Some((key.as_str(), Some(&**object)));
        };
        let common = &key[..prefix.len() + cut + delimiter.len()];
        rest = bucket.objects.range(format!("{common}{}", char::MAX)..);
        Some((common, None))
    });
    all.filter(move |&(name, _)| name > after)
}

pub(crate) fn list(bucket: &Bucket, request: &Request) -> Result<Reply, Refusal> {
    let token = hex::decode(request.text("continuation-token")).ok();
    let token = token.and_then(|t| String::from_utf8(t).ok()).ok_or(Refusal::InvalidArgument)?;
    let after = request.text("start-after").max(request.text("marker")).max(&token);
    let most = request.number("max-keys").unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX);
    let mut rest = entries(bucket, request.text("prefix"), request.text("delimiter"), after);
    let page: Vec<_> = rest.by_ref().take(most as usize).collect();
    let last = page.last().filter(|_| rest.next().is_some());

    let mut xml = format!("<KeyCount>{}</KeyCount>", page.len());
    xml += &format!("<IsTruncated>{}</IsTruncated>", last.is_some());
    let mut encode: fn(&str) -> String = escape;
    if request.text("encoding-type") == "url" {
        xml += "<EncodingType>url</EncodingType>";
        encode = |name| form_urlencoded::byte_serialize(name.as_bytes()).collect();
    }
    if let Some((name, _)) = last {
        xml += &format!("<NextContinuationToken>{}</NextContinuationToken>", hex::encode(name));
        xml += &format!("<NextMarker>{}</NextMarker>", encode(name));
    }
    for (name, object) in page {
        let name = encode(name);
        xml += &match object {
            None => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
            Some(Object { content, modified, .. }) => format!(
                "<Contents><Key>{name}</Key><LastModified>{}</LastModified><ETag>{}</ETag>\
                 <Size>{}</Size><StorageClass>STANDARD</StorageClass></Contents>",
                xml_time(*modified),
                content.etag,
                content.size
            ),
        };
    }
    Ok(xml_reply("ListBucketResult", &xml))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(prefix: &str, delimiter: &str, after: &str) -> Vec<String> {
        let mut bucket = Bucket::default();
        for key in ["a", "b-", "b/", "b/1", "b/2/x", "b/2/y", "b0", "c/1"] {
            let content = bucket.noise(1);
            bucket.store(key, content, Default::default());
        }
        entries(&bucket, prefix, delimiter, after).map(|(name, _)| name.to_owned()).collect()
    }

    #[test]
    fn a_delimiter_folds_keys_into_prefixes() {
        assert_eq!(names("", "/", ""), ["a", "b-", "b/", "b0", "c/"]);
        assert_eq!(names("b/", "/", ""), ["b/", "b/1", "b/2/"]);
        assert_eq!(names("b/2", "", ""), ["b/2/x", "b/2/y"]);
    }

    #[test]
    fn a_listing_goes_on_after_each_of_its_entries() {
        for (prefix, delimiter) in [("", ""), ("", "/"), ("b/", "/"), ("b", "/")] {
            let all = names(prefix, delimiter, "");
            for (index, name) in all.iter().enumerate() {
                assert_eq!(names(prefix, delimiter, name), all[index + 1..]);
            }
        }
    }
}
