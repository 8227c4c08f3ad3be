//! Reads the text files that users name, such as configuration files, tokens and certificates.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use encoding_rs::UTF_8;

/// The maximum size of a text file. The limit keeps a file that was named by mistake from exhausting the memory.
pub const TEXT_FILE_MAX_BYTES: usize = 16 << 20;

/// Reads a file or a pipe in UTF-8, or in UTF-16 with a byte order mark.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(decode(&read_limited(path)?)?.into_owned())
}

/// Like [`read`], but replaces malformed text, which the comments of a PEM file may have. Returns UTF-8.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = read_limited(path)?;
    let (text, ..) = UTF_8.decode(&bytes);
    Ok(text.into_owned().into_bytes())
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(TEXT_FILE_MAX_BYTES as u64 + 1);
    if file.read_to_end(&mut bytes)? > TEXT_FILE_MAX_BYTES {
        let message = format!("the file is too large: the limit is {} MiB", TEXT_FILE_MAX_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Decodes UTF-8, or the encoding that a byte order mark announces. Windows PowerShell writes UTF-16 with such a mark.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text);
    }
    let valid = text.chars().take_while(|&it| it != char::REPLACEMENT_CHARACTER);
    let line = 1 + valid.filter(|&it| it == '\n').count();
    let message = format!(
        "line {line} is not valid {}: expected text in that encoding",
        encoding.name()
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}

/// Removes what surrounds a secret that another program has copied from a file: spaces and a byte order mark.
#[doc(hidden)]
#[must_use]
pub fn trim_secret(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_file(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for bytes in [
            &b"\xc3\xa4"[..],
            b"\xef\xbb\xbf\xc3\xa4",
            b"\xff\xfe\xe4\0",
            b"\xfe\xff\0\xe4",
        ] {
            assert_eq!(read_file(bytes).as_deref(), Ok("ä"));
        }
    }

    #[test]
    fn other_encodings_are_reported_with_the_line() {
        assert!(
            read_file(b"a\n\xe4")
                .unwrap_err()
                .starts_with("line 2 is not valid UTF-8")
        );
        assert!(
            read_file(b"\xff\xfea")
                .unwrap_err()
                .starts_with("line 1 is not valid UTF-16LE")
        );
    }

    #[test]
    fn size_is_limited() {
        let bytes = vec![b' '; TEXT_FILE_MAX_BYTES + 1];
        assert!(read_file(&bytes[1..]).is_ok());
        assert!(read_file(&bytes).unwrap_err().ends_with("16 MiB"));
    }
}
