//! Extended attributes: the allowed names and values, and their text form in an object's metadata
//! and in a dump (docs/use/SEMANTICS.md).
//!
//! The attributes of a file form one text of printable ASCII: `name=value` or `name:base64`, in the
//! order of their names, separated by commas. In names and plain values, each byte that isn't
//! printable ASCII, and each of `%,=:?"\`, is written as `%` and two hexadecimal digits. A value is
//! in base64 (standard alphabet, no padding) where that is shorter.

use crate::{FsError, FsResult};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use ebb_dataplane_protocol::ReplicationPolicy;
use rkyv::{Archive, Deserialize, Serialize};

/// The attributes of a file: names and values, in the order of the names.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Maximum length of an extended attribute's name in bytes, as in Linux.
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// Linux's limit on the length of an extended attribute's value, in bytes. A longer value fails
/// with E2BIG. In practice the much lower [`ENCODED_XATTRS_BYTES_MAX`] applies first, because all
/// attributes of a file must fit into S3 metadata.
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum length in bytes of all extended attributes of a file, encoded as text for the S3
/// object's metadata. The limit ensures that an object's whole metadata, including the header
/// names, stays below S3's limit of 2,048 bytes.
pub const ENCODED_XATTRS_BYTES_MAX: usize = 1_500;

/// The directory attribute that sets the number of copies for the data of files created in the
/// directory, in place of the cluster's default. Example values: `3`, or `3/2` if writes need two
/// of the three copies in sync.
pub const REPLICAS_XATTR: &[u8] = b"user.ebb.replicas";

/// Parses a value of [`REPLICAS_XATTR`], which has the form `N` or `N/M`. N is the number of
/// replicas, 1 to 5. M is how many replicas must be in sync for writes, by default 1. Returns
/// `None` if the value is invalid.
pub fn parse_replicas_xattr(value: &[u8]) -> Option<ReplicationPolicy> {
    let (replicas, least) = match value {
        [replicas] => (replicas, &b'1'),
        [replicas, b'/', least] => (replicas, least),
        _ => return None,
    };
    let digit = |d: &u8| char::from(*d).to_digit(10).map(|d| d as u8);
    let copies = ReplicationPolicy { replica_count: digit(replicas)?, min_in_sync: digit(least)? };
    copies.to_pg_pool_index().map(|_| copies)
}

/// Formats a number of copies as a value of [`REPLICAS_XATTR`].
pub fn format_replicas_xattr(copies: ReplicationPolicy) -> String {
    match copies {
        ReplicationPolicy { replica_count, min_in_sync: 1 } => replica_count.to_string(),
        ReplicationPolicy { replica_count: replicas, min_in_sync } => {
            format!("{replicas}/{min_in_sync}")
        }
    }
}

/// Returns the number of copies that a directory's attribute [`REPLICAS_XATTR`] sets for new files.
pub fn replicas_setting(xattrs: &Xattrs) -> Option<ReplicationPolicy> {
    let (_, value) = xattrs.iter().find(|(name, _)| name == REPLICAS_XATTR)?;
    // An earlier version allowed `5/5` (five replicas, all required for writes), so a bucket may
    // still have that value. Writes can now require at most four replicas, so it is read as `5/4`.
    parse_replicas_xattr(if value == b"5/5" { b"5/4" } else { value })
}

/// The attribute that names the byte ranges of a file whose writes have failed, such as
/// `4096-8192 65536-70000`. Each range ends before its second offset. Reads there fail
/// (docs/change/PROTOCOL.md, R291).
pub const GAPS_XATTR: &[u8] = b"user.ebb.gaps";

/// The attribute that set a quota in earlier versions. Setting it is refused now, so that no script
/// relies on a quota that isn't enforced.
const OBSOLETE_QUOTA_XATTR: &[u8] = b"trusted.ebb.quota";

/// Parses the value of [`GAPS_XATTR`]. Any user can set that, so other text names no gap.
pub fn parse_gaps(value: &[u8]) -> impl Iterator<Item = std::ops::Range<u64>> {
    let parse = |text: &[u8]| {
        let (start, end) = str::from_utf8(text).ok()?.split_once('-')?;
        Some(start.parse().ok()?..end.parse().ok()?)
    };
    value.split(|byte| *byte == b' ').filter_map(parse).filter(|gap| !gap.is_empty())
}

/// Returns the value of [`GAPS_XATTR`] that names these ranges of bytes.
pub fn format_gaps(gaps: impl Iterator<Item = std::ops::Range<u64>>) -> Vec<u8> {
    Vec::from_iter(gaps.map(|gap| format!("{}-{}", gap.start, gap.end))).join(" ").into()
}

/// Whether a token needs an operator's rights to change this attribute (docs/change/PROTOCOL.md,
/// R120). [`REPLICAS_XATTR`] and [`S3_REVALIDATION_INTERVAL_XATTR`] need them because they consume
/// shared resources: space on nodes, and requests to S3.
pub fn is_operator_only_xattr(name: &[u8]) -> bool {
    name.starts_with(b"trusted.") || is_operator_policy_xattr(name)
}

/// Whether this is one of the two policies that [`is_operator_only_xattr`] names.
pub fn is_operator_policy_xattr(name: &[u8]) -> bool {
    name == REPLICAS_XATTR || name == S3_REVALIDATION_INTERVAL_XATTR
}

/// The directory attribute that limits how long clients may see the old state of an object that
/// another program changed in the bucket. Values: a duration such as `30s`, `open` (each open asks
/// S3), or `never` (S3 isn't asked again).
pub const S3_REVALIDATION_INTERVAL_XATTR: &[u8] = b"user.ebb.outside";

/// Parses a value of [`S3_REVALIDATION_INTERVAL_XATTR`], such as `30s`, into milliseconds. The
/// value `open` (ask S3 at each open) gives 0, and `never` (don't ask S3 again) gives `u64::MAX`.
/// Returns `None` if the value is invalid.
pub fn parse_revalidation_interval_ms(value: &[u8]) -> Option<u64> {
    match value {
        b"open" => Some(0),
        b"never" => Some(u64::MAX),
        _ => {
            let seconds: u64 = std::str::from_utf8(value).ok()?.strip_suffix('s')?.parse().ok()?;
            seconds.checked_mul(1_000).filter(|ms| *ms > 0)
        }
    }
}

/// Returns the interval in ms after which a directory's files are revalidated against S3, if the
/// directory's extended attributes set [`S3_REVALIDATION_INTERVAL_XATTR`].
pub fn revalidation_interval_setting_ms(xattrs: &Xattrs) -> Option<u64> {
    let (_, value) = xattrs.iter().find(|(name, _)| name == S3_REVALIDATION_INTERVAL_XATTR)?;
    parse_revalidation_interval_ms(value)
}

/// The directory attribute that saves HEAD requests to S3. If it is `true`, `stat` and opens for
/// reading use the size and time from S3's listing, and send no HEAD. It applies to all files below
/// the directory.
pub const LISTING_IS_ENOUGH_FOR_STAT_XATTR: &[u8] = b"user.ebb.listing_is_enough";

fn parse_bool_xattr(value: &[u8]) -> Option<bool> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Returns whether a directory's extended attributes allow using S3's listing in place of HEAD
/// requests ([`LISTING_IS_ENOUGH_FOR_STAT_XATTR`]). `None`: the directory doesn't set that
/// attribute.
pub fn listing_is_enough_for_stat_setting(xattrs: &Xattrs) -> Option<bool> {
    let (_, value) = xattrs.iter().find(|(name, _)| name == LISTING_IS_ENOUGH_FOR_STAT_XATTR)?;
    parse_bool_xattr(value)
}

/// The directory attribute that selects write-through or write-back. With the value `through`,
/// fsync and close of a file below the directory return only when S3 has the change. So do calls
/// such as mkdir, rename and unlink. A subdirectory can set the value `back` to restore write-back
/// for its own files.
pub const DURABILITY_XATTR: &[u8] = b"user.ebb.durability";

fn parse_write_through_xattr(value: &[u8]) -> Option<bool> {
    match value {
        b"through" => Some(true),
        b"back" => Some(false),
        _ => None,
    }
}

/// Whether a directory's attributes set [`DURABILITY_XATTR`] to `through`. `None`: they don't set
/// it.
pub fn write_through_setting(xattrs: &Xattrs) -> Option<bool> {
    let (_, value) = xattrs.iter().find(|(name, _)| name == DURABILITY_XATTR)?;
    parse_write_through_xattr(value)
}

/// Condition for setting an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum SetXattrCondition {
    /// No condition: the attribute is created, or its value is replaced.
    Any,
    /// XATTR_CREATE: the attribute must not exist.
    Create,
    /// XATTR_REPLACE: the attribute must exist.
    Replace,
}

/// Checks the name of an attribute: EINVAL, ERANGE or EOPNOTSUPP if it isn't allowed.
pub fn check_name(name: &[u8]) -> FsResult<()> {
    if name.is_empty() || name.contains(&0) {
        return Err(FsError::Invalid("an attribute needs a name, without NUL".into()));
    }
    if name.len() > XATTR_NAME_BYTES_MAX {
        return Err(FsError::AttributeNameTooLong);
    }
    let namespaces = [&b"user."[..], b"trusted.", b"security."];
    if namespaces.contains(&name) {
        return Err(FsError::Invalid("an attribute needs a name after its prefix".into()));
    }
    match namespaces.iter().any(|space| name.starts_with(space)) {
        true => Ok(()),
        // This refuses POSIX ACLs, too: nothing here would enforce them.
        false => Err(FsError::NotSupported(
            "extended attributes are in user., trusted. or security.".into(),
        )),
    }
}

/// Sets one attribute, or removes it (`value` is `None`). On an error nothing has changed.
pub fn set_or_remove_xattr(
    xattrs: &mut Xattrs,
    name: &[u8],
    value: Option<&[u8]>,
    how: SetXattrCondition,
) -> FsResult<()> {
    check_name(name)?;
    let at = xattrs.binary_search_by(|(n, _)| n.as_slice().cmp(name));
    if name == REPLICAS_XATTR && value.is_some_and(|v| parse_replicas_xattr(v).is_none()) {
        return Err(FsError::Invalid(
            "user.ebb.replicas is a number of copies, 1 to 5, or with the 1 to 4 that writes need: 3/2"
                .into(),
        ));
    }
    if name == OBSOLETE_QUOTA_XATTR && value.is_some() {
        return Err(FsError::Invalid("a quota belongs to a volume: see `ebb volume`".into()));
    }
    if name == S3_REVALIDATION_INTERVAL_XATTR
        && value.is_some_and(|v| parse_revalidation_interval_ms(v).is_none())
    {
        return Err(FsError::Invalid(
            "user.ebb.outside is how old outside changes may be: 30s, or open, or never".into(),
        ));
    }
    if name == LISTING_IS_ENOUGH_FOR_STAT_XATTR
        && value.is_some_and(|v| parse_bool_xattr(v).is_none())
    {
        return Err(FsError::Invalid("user.ebb.listing_is_enough is true or false".into()));
    }
    if name == DURABILITY_XATTR && value.is_some_and(|v| parse_write_through_xattr(v).is_none()) {
        return Err(FsError::Invalid("user.ebb.durability is through or back".into()));
    }
    let Some(value) = value else {
        xattrs.remove(at.map_err(|_| FsError::NoAttribute)?);
        return Ok(());
    };
    if value.len() > XATTR_VALUE_BYTES_MAX {
        return Err(FsError::AttributeTooLarge);
    }
    let mut next = xattrs.clone();
    match (at, how) {
        (Ok(_), SetXattrCondition::Create) => return Err(FsError::Exists),
        (Err(_), SetXattrCondition::Replace) => return Err(FsError::NoAttribute),
        (Ok(at), _) => value.clone_into(&mut next[at].1),
        (Err(at), _) => next.insert(at, (name.to_vec(), value.to_vec())),
    }
    if encoded_xattrs_len(&next) > ENCODED_XATTRS_BYTES_MAX {
        return Err(FsError::NoSpace);
    }
    *xattrs = next;
    Ok(())
}

/// Returns the length in bytes of the text that [`encode_xattrs`] would produce.
pub fn encoded_xattrs_len(xattrs: &Xattrs) -> usize {
    let items: usize = xattrs.iter().map(|(name, value)| encoded_xattr_len(name, value) + 1).sum();
    items.saturating_sub(1)
}

/// Encodes a file's extended attributes in the text form that is stored in S3 metadata and dumps.
pub fn encode_xattrs(xattrs: &Xattrs) -> String {
    let mut text = String::with_capacity(encoded_xattrs_len(xattrs));
    for (name, value) in xattrs {
        if !text.is_empty() {
            text.push(',');
        }
        push_escaped(&mut text, name);
        if is_shorter_in_base64(value) {
            text.push(':');
            BASE64.encode_string(value, &mut text);
        } else {
            text.push('=');
            push_escaped(&mut text, value);
        }
    }
    text
}

/// Parses the text form of extended attributes. `None`: the text is invalid, or longer than
/// [`ENCODED_XATTRS_BYTES_MAX`].
pub fn decode_xattrs(text: &str) -> Option<Xattrs> {
    if text.len() > ENCODED_XATTRS_BYTES_MAX {
        return None;
    }
    let mut xattrs = Xattrs::new();
    for item in text.split(',').filter(|_| !text.is_empty()) {
        let at = item.find(['=', ':'])?;
        let (name, value) = (unescape(&item[..at])?, &item[at + 1..]);
        let value = match item.as_bytes()[at] {
            b':' => BASE64.decode(value).ok()?,
            _ => unescape(value)?,
        };
        check_name(&name).ok()?;
        xattrs.push((name, value));
    }
    xattrs.sort_unstable();
    let is_unique = xattrs.windows(2).all(|two| two[0].0 != two[1].0);
    is_unique.then_some(xattrs)
}

fn needs_no_escape(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"%,=:?\"\\".contains(&byte)
}

fn escaped_len(bytes: &[u8]) -> usize {
    bytes.iter().map(|&b| if needs_no_escape(b) { 1 } else { 3 }).sum()
}

fn base64_len(bytes: &[u8]) -> usize {
    (bytes.len() * 4).div_ceil(3)
}

fn is_shorter_in_base64(value: &[u8]) -> bool {
    base64_len(value) < escaped_len(value)
}

fn encoded_xattr_len(name: &[u8], value: &[u8]) -> usize {
    escaped_len(name) + 1 + base64_len(value).min(escaped_len(value))
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    for &byte in bytes {
        if needs_no_escape(byte) {
            text.push(char::from(byte));
        } else {
            text.push('%');
            for digit in [byte >> 4, byte & 15] {
                text.push(char::from(b"0123456789ABCDEF"[usize::from(digit)]));
            }
        }
    }
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        if byte != b'%' {
            needs_no_escape(byte).then(|| bytes.push(byte))?;
            continue;
        }
        let (two, after) = rest.split_at_checked(2)?;
        let digit = |d: u8| char::from(d).to_digit(16).map(|d| d as u8);
        bytes.push(digit(two[0])? << 4 | digit(two[1])?);
        rest = after;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    /// Random attributes; failures print the seed.
    struct Random(StdRng);
    impl Random {
        fn below(&mut self, n: u64) -> u64 {
            self.0.random_range(0..n)
        }
        fn bytes(&mut self, most: u64, binary: bool) -> Vec<u8> {
            let n = self.below(most + 1);
            let byte = |r: &mut Self| if binary { r.below(256) } else { 0x20 + r.below(0x5f) };
            (0..n).map(|_| byte(self) as u8).collect()
        }
        fn name(&mut self) -> Vec<u8> {
            let space = [&b"user."[..], b"trusted.", b"security."][self.below(3) as usize];
            let binary = self.below(2) == 0;
            let rest = self.bytes(20, binary).into_iter().filter(|b| *b != 0);
            [space, b"n"].concat().into_iter().chain(rest).collect()
        }
    }

    fn set(xattrs: &mut Xattrs, name: &[u8], value: &[u8]) -> FsResult<()> {
        set_or_remove_xattr(xattrs, name, Some(value), SetXattrCondition::Any)
    }

    #[test]
    fn attributes_survive_their_text() {
        let mut refused = 0;
        for seed in 1..=500u64 {
            let mut random = Random(StdRng::seed_from_u64(seed));
            let (mut xattrs, mut model) = (Xattrs::new(), std::collections::BTreeMap::new());
            for _ in 0..40 {
                let known = random.below(model.len() as u64 + 1) as usize;
                let name = model.keys().nth(known).cloned().unwrap_or_else(|| random.name());
                if random.below(4) == 0 {
                    let gone =
                        set_or_remove_xattr(&mut xattrs, &name, None, SetXattrCondition::Any);
                    let was = model.remove(&name).ok_or(FsError::NoAttribute);
                    assert_eq!(gone, was.map(drop), "seed {seed}");
                } else {
                    let most = [8, 900][random.below(2) as usize];
                    let binary = random.below(2) == 0;
                    let value = random.bytes(most, binary);
                    let mut next = model.clone();
                    next.insert(name.clone(), value.clone());
                    let fits = encode_xattrs(&next.clone().into_iter().collect()).len();
                    if fits <= ENCODED_XATTRS_BYTES_MAX {
                        set(&mut xattrs, &name, &value).expect("fits");
                        model = next;
                    } else {
                        assert_eq!(set(&mut xattrs, &name, &value), Err(FsError::NoSpace));
                        refused += 1;
                    }
                }
                assert_eq!(xattrs, model.clone().into_iter().collect::<Xattrs>(), "seed {seed}");
                let text = encode_xattrs(&xattrs);
                assert_eq!(text.len(), encoded_xattrs_len(&xattrs), "seed {seed}: {text}");
                assert!(text.bytes().all(|b| b.is_ascii_graphic()), "seed {seed}: {text}");
                assert_eq!(decode_xattrs(&text), Some(xattrs.clone()), "seed {seed}: {text}");
            }
        }
        assert!(refused > 100, "the limit was met");
    }

    /// A text with random bytes is parsed or refused; the parsed attributes are within every limit.
    #[test]
    fn any_text_is_refused_or_parsed_within_the_limits() {
        let mut read = 0;
        for seed in 1..=20_000u64 {
            let mut random = Random(StdRng::seed_from_u64(seed));
            let mut xattrs = Xattrs::new();
            for _ in 0..random.below(4) {
                let (name, binary) = (random.name(), random.below(2) == 0);
                let value = random.bytes(20, binary);
                set(&mut xattrs, &name, &value).expect("fits");
            }
            let mut bytes = encode_xattrs(&xattrs).into_bytes();
            for _ in 0..random.below(3) {
                let at = random.below(bytes.len() as u64 + 1) as usize;
                let byte = b"%,=:?A9z \xff"[random.below(10) as usize];
                match random.below(3) {
                    0 => bytes.insert(at, byte),
                    1 if at < bytes.len() => bytes[at] = byte,
                    _ => bytes.truncate(at),
                }
            }
            let Some(found) = decode_xattrs(&String::from_utf8_lossy(&bytes)) else { continue };
            read += 1;
            assert!(found.is_sorted() && encoded_xattrs_len(&found) <= bytes.len(), "seed {seed}");
            assert_eq!(decode_xattrs(&encode_xattrs(&found)), Some(found), "seed {seed}");
        }
        assert!(read > 5_000, "{read}");
    }

    #[test]
    fn the_form_is_as_documented() {
        let mut xattrs = Xattrs::new();
        set(&mut xattrs, b"user.note", b"100% \xc3\xa4").expect("set");
        set(&mut xattrs, b"user.empty", b"").expect("set");
        set(&mut xattrs, b"user.a=b", b"xxxx,y").expect("set");
        set(&mut xattrs, b"security.capability", &[0, 1, 2, 0xff]).expect("set");
        let expected =
            "security.capability:AAEC/w,user.a%3Db=xxxx%2Cy,user.empty=,user.note:MTAwJSDDpA";
        assert_eq!(encode_xattrs(&xattrs), expected);
    }

    #[test]
    fn malformed_text_has_no_attributes() {
        for bad in [
            ",",
            "user.a",
            "user.a=1,",
            "user.a=%",
            "user.a=%4",
            "user.a=%zz",
            "user.a=a b",
            "user.a:====",
            "user.a:A",
            "user.a=1,user.a=2",
            "system.posix_acl_access=x",
            "user.=x",
            "%00=x",
            "user.%00=x",
            "user.ä=x",
        ] {
            assert_eq!(decode_xattrs(bad), None, "{bad}");
        }
        assert_eq!(decode_xattrs(""), Some(Xattrs::new()));
        let long = format!("user.a={}", "x".repeat(ENCODED_XATTRS_BYTES_MAX));
        assert_eq!(decode_xattrs(&long), None, "longer than any of ours");
    }

    #[test]
    fn copies_are_asked_for_in_a_few_characters() {
        for pool in 1..15 {
            let copies = ReplicationPolicy::from_pg_pool_index(pool).expect("a pool");
            assert_eq!(
                parse_replicas_xattr(format_replicas_xattr(copies).as_bytes()),
                Some(copies)
            );
        }
        assert_eq!(parse_replicas_xattr(b"3/1"), parse_replicas_xattr(b"3"));
        let mut xattrs = Xattrs::new();
        for bad in ["", "0", "6", "3/", "3/0", "3/4", "5/5", "33", "3/22", " 3", "-1", "three"] {
            let refused = set(&mut xattrs, REPLICAS_XATTR, bad.as_bytes()).expect_err(bad);
            assert_eq!(refused.errno(), 22, "{bad}");
        }
        set(&mut xattrs, REPLICAS_XATTR, b"3/2").expect("set");
        assert_eq!(
            replicas_setting(&xattrs),
            Some(ReplicationPolicy { replica_count: 3, min_in_sync: 2 })
        );
    }

    #[test]
    fn limits_are_linuxs() {
        let mut xattrs = Xattrs::new();
        let long = [b"user.", "n".repeat(251).as_bytes()].concat();
        assert_eq!(set(&mut xattrs, &long, b"v"), Err(FsError::AttributeNameTooLong));
        set(&mut xattrs, &long[..255], b"v").expect("of 255 bytes");
        let errno = |r: FsResult<()>| r.map_err(|e| e.errno());
        assert_eq!(errno(set(&mut xattrs, b"", b"v")), Err(22));
        assert_eq!(errno(set(&mut xattrs, b"system.posix_acl_access", b"v")), Err(95));
        assert_eq!(errno(set(&mut xattrs, b"user.big", &vec![0; 65_537])), Err(7));
        assert_eq!(errno(set(&mut xattrs, b"user.big", &vec![0; 65_536])), Err(28));
        assert_eq!(
            errno(set_or_remove_xattr(&mut xattrs, b"user.b", None, SetXattrCondition::Any)),
            Err(61)
        );
        assert_eq!(xattrs.len(), 1);
    }
}
