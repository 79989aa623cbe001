//! Paths that people type, and the small files that they write: tokens, keys and settings.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

/// A larger file was named by mistake. Reading and parsing it could take gigabytes of memory.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// Replaces a leading `~` by the home directory, as no shell does in `-o key_file=~/key` or in a
/// settings file. The path stays if there is no home directory. It also stays if it exists as it is
/// written, because a server may have its data there.
pub fn expand_home(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    let rest = path.strip_prefix("~").ok().filter(|_| !path.exists());
    rest.and_then(|rest| Some(std::env::home_dir()?.join(rest))).unwrap_or(path)
}

/// Like [`read_small_file_bytes`], but also fails if the file is no text.
pub fn read_small_file(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read_small_file_bytes(path)?).map_err(|_| no_text_error())
}

/// Reads a token, key or settings file, without its byte order mark. UTF-16 with such a mark, as
/// Windows PowerShell writes it, becomes UTF-8. Fails with [`ErrorKind::FileTooLarge`] above 1 MiB.
/// Errors don't name the file.
pub fn read_small_file_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // A pipe or a device has no size that could be checked first.
    File::open(path)?.take(SMALL_FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > SMALL_FILE_BYTES_MAX {
        let why = "a token, key or settings file has at most 1 MiB: check the path";
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    let decoded = match &bytes[..] {
        [0xEF, 0xBB, 0xBF, rest @ ..] => return Ok(rest.to_vec()),
        [0xFF, 0xFE, rest @ ..] => String::from_utf16le(rest),
        [0xFE, 0xFF, rest @ ..] => String::from_utf16be(rest),
        _ => return Ok(bytes),
    };
    decoded.map(String::into_bytes).map_err(|_| no_text_error())
}

fn no_text_error() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "this is no text: check the path, or save it as UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, ErrorKind> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, bytes).expect("written");
        read_small_file(&file).map_err(|e| e.kind())
    }

    #[test]
    fn a_byte_order_mark_is_dropped() {
        for bytes in [&b"ab"[..], b"\xEF\xBB\xBFab", b"\xFF\xFEa\0b\0", b"\xFE\xFF\0a\0b"] {
            assert_eq!(read(bytes).as_deref(), Ok("ab"));
        }
        assert_eq!(read(b"\xFF\xFEa"), Err(ErrorKind::InvalidData));
    }

    #[test]
    fn a_file_above_the_limit_is_refused() {
        assert!(read(&vec![b' '; 1 << 20]).is_ok());
        assert_eq!(read(&vec![b' '; (1 << 20) + 1]), Err(ErrorKind::FileTooLarge));
    }

    #[test]
    fn only_a_leading_tilde_means_the_home_directory() {
        let home = std::env::home_dir().expect("a home directory");
        assert_eq!((expand_home("~"), expand_home("~/a/b")), (home.clone(), home.join("a/b")));
        for path in ["", "~a/b", "./~/a", "/~/a", "a/~"] {
            assert_eq!(expand_home(path), Path::new(path));
        }
    }
}
