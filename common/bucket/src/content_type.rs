//! The Content-Type of a new object, from its name, as other upload tools choose it.

/// Types (registered with IANA, or in common use) and the file extensions for them.
const EXTENSIONS_BY_MIME_TYPE: &[(&str, &str)] = &[
    ("application/epub+zip", "epub"),
    ("application/gzip", "gz tgz"),
    ("application/java-archive", "jar"),
    ("application/json", "json map"),
    ("application/manifest+json", "webmanifest"),
    ("application/msword", "doc dot"),
    ("application/n-quads", "nq"),
    ("application/n-triples", "nt"),
    ("application/octet-stream", "bin exe dll so a o obj"),
    ("application/pdf", "pdf"),
    ("application/postscript", "ps eps ai"),
    ("application/rtf", "rtf"),
    ("application/vnd.apache.parquet", "parquet"),
    ("application/vnd.apple.mpegurl", "m3u m3u8"),
    ("application/vnd.ms-excel", "xls xlb"),
    ("application/vnd.ms-fontobject", "eot"),
    ("application/vnd.ms-powerpoint", "ppt pps pot"),
    ("application/vnd.oasis.opendocument.spreadsheet", "ods"),
    ("application/vnd.oasis.opendocument.text", "odt"),
    ("application/vnd.openxmlformats-officedocument.presentationml.presentation", "pptx"),
    ("application/vnd.openxmlformats-officedocument.spreadsheetml.sheet", "xlsx"),
    ("application/vnd.openxmlformats-officedocument.wordprocessingml.document", "docx"),
    ("application/wasm", "wasm"),
    ("application/x-7z-compressed", "7z"),
    ("application/x-hdf5", "h5 hdf5"),
    ("application/x-python-code", "pyc pyo"),
    ("application/x-sh", "sh"),
    ("application/x-tar", "tar"),
    ("application/x-tex", "tex"),
    ("application/xml", "xsl rdf wsdl xpdl"),
    ("application/yaml", "yaml yml"),
    ("application/zip", "zip"),
    ("audio/aac", "aac"),
    ("audio/flac", "flac"),
    ("audio/midi", "mid midi"),
    ("audio/mp4", "m4a"),
    ("audio/mpeg", "mp3 mp2"),
    ("audio/ogg", "ogg oga opus"),
    ("audio/x-wav", "wav"),
    ("font/otf", "otf"),
    ("font/ttf", "ttf"),
    ("font/woff", "woff"),
    ("font/woff2", "woff2"),
    ("image/avif", "avif"),
    ("image/bmp", "bmp"),
    ("image/gif", "gif"),
    ("image/heic", "heic"),
    ("image/jpeg", "jpg jpeg jpe"),
    ("image/png", "png"),
    ("image/svg+xml", "svg"),
    ("image/tiff", "tif tiff"),
    ("image/vnd.microsoft.icon", "ico"),
    ("image/webp", "webp"),
    ("message/rfc822", "eml mht mhtml"),
    ("text/calendar", "ics"),
    ("text/css", "css"),
    ("text/csv", "csv"),
    ("text/html", "html htm"),
    ("text/javascript", "js mjs"),
    ("text/markdown", "md markdown"),
    ("text/plain", "txt log conf c h bat pl srt"),
    ("text/tab-separated-values", "tsv"),
    ("text/vcard", "vcf"),
    ("text/vtt", "vtt"),
    ("text/x-python", "py"),
    ("text/xml", "xml"),
    ("video/mp4", "mp4 m4v"),
    ("video/mpeg", "mpg mpeg"),
    ("video/quicktime", "mov qt"),
    ("video/webm", "webm"),
    ("video/x-matroska", "mkv"),
    ("video/x-msvideo", "avi"),
];

/// Returns the MIME type for a key's file extension, if the extension is a common one.
pub fn content_type(key: &str) -> Option<&'static str> {
    let name = key.rsplit('/').next()?;
    let (stem, ending) = name.rsplit_once('.')?;
    let ending = ending.to_ascii_lowercase();
    let known = |(_, endings): &&(&str, &str)| endings.split(' ').any(|known| known == ending);
    // A name such as `.json` has no extension: a leading dot only hides the file.
    EXTENSIONS_BY_MIME_TYPE.iter().find(known).filter(|_| !stem.is_empty()).map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_tell_types_as_they_do_elsewhere() {
        for (key, wanted) in [
            ("a/index.html", Some("text/html")),
            ("a.b/PHOTO.JPG", Some("image/jpeg")),
            ("site.css/readme", None),
            (".css", None),
            ("dir.css/", None),
            ("x.unheard-of", None),
            ("", None),
        ] {
            assert_eq!(content_type(key), wanted, "{key}");
        }
        let mut endings: Vec<_> =
            EXTENSIONS_BY_MIME_TYPE.iter().flat_map(|(_, e)| e.split(' ')).collect();
        let all = endings.len();
        endings.sort_unstable();
        endings.dedup();
        assert_eq!(endings.len(), all, "an extension with two types");
    }
}
