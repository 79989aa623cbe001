//! Ranges of S3 keys. S3 lists keys in byte order, whatever directories they belong to.

/// S3's limit on the length of a key.
const KEY_BYTES_MAX: usize = 1_024;

/// The keys from `start` up to `end`, which is not included.
pub(super) type Keys = std::ops::Range<String>;

/// Returns the smallest S3 key that sorts after `key`.
pub(super) fn key_after(key: &str) -> String {
    format!("{key}\0")
}

/// Returns the range that has only `key`.
pub(super) fn only_key(key: &str) -> Keys {
    key.to_owned()..key_after(key)
}

/// Returns the range of the keys below a directory's prefix. The root's prefix is empty.
pub(super) fn keys_below(prefix: &str) -> Keys {
    let end = match prefix.strip_suffix('/') {
        // '0' is the character after '/'.
        Some(dir) => format!("{dir}0"),
        // This string is longer than any key, and sorts after all of them.
        None => char::MAX.to_string().repeat(KEY_BYTES_MAX / char::MAX.len_utf8() + 1),
    };
    prefix.to_owned()..end
}

/// Returns a `start-after` value for a LIST that should begin at `key`. The value sorts so shortly
/// before `key` that hardly any key can be between the two.
pub(crate) fn start_after_to_include_key(key: &str) -> String {
    let mut chars = key.chars();
    let last = chars.next_back();
    let mut before = chars.as_str().to_owned();
    let previous = match last.map(u32::from) {
        None | Some(0) => return before,
        // Skips the surrogates, which aren't valid characters.
        Some(0xe000) => 0xd7ff,
        Some(code) => code - 1,
    };
    before.extend(char::from_u32(previous));
    if before.len() + char::MAX.len_utf8() <= KEY_BYTES_MAX {
        before.push(char::MAX);
    }
    before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_includes_its_first_key_and_skips_the_keys_before_it() {
        for key in ["a", "a/", "dir/b", "\0", "x\0", "\u{e000}", "é", "a/\u{10ffff}"] {
            assert!(start_after_to_include_key(key).as_str() < key, "{key:?}");
            assert!(keys_below("").contains(&key.to_owned()), "{key:?}");
        }
        assert!(start_after_to_include_key("f1").as_str() > "f0999");
        assert_eq!(start_after_to_include_key(&key_after("k")), "k");
        assert_eq!(start_after_to_include_key(""), "");
        assert_eq!(start_after_to_include_key(&"k".repeat(KEY_BYTES_MAX)).len(), KEY_BYTES_MAX);
        assert_eq!(keys_below("a/b/"), "a/b/".to_owned().."a/b0".to_owned());
    }
}
