//! Reads the text files that users name, such as configuration files, tokens and certificates.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

/// The maximum size of a text file. The limit keeps a file that was named by mistake from exhausting the memory.
pub const TEXT_FILE_MAX_BYTES: usize = 16 << 20;

pub(crate) const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads a file or a pipe in UTF-8, or in UTF-16 with a byte order mark.
pub fn read(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bytes(path)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.split(|&byte| byte == b'\n').count();
        let message = format!("line {line} is not valid UTF-8: expected a text file in that encoding");
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

/// Like [`read`], but allows invalid UTF-8, such as in the comments of a PEM file.
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(TEXT_FILE_MAX_BYTES as u64 + 1);
    if file.read_to_end(&mut bytes)? > TEXT_FILE_MAX_BYTES {
        let message = format!("the file is too large: the limit is {} MiB", TEXT_FILE_MAX_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(decode(&bytes).into_owned())
}

/// Removes a byte order mark. If it announces UTF-16, which Windows PowerShell writes, converts the text to UTF-8.
/// Returns anything else unchanged.
#[must_use]
pub fn decode(bytes: &[u8]) -> Cow<'_, [u8]> {
    let converted = match bytes {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        _ => None,
    };
    match converted {
        Some(text) => text.into_bytes().into(),
        None => bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes).into(),
    }
}

fn from_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else { return None };
    let characters = char::decode_utf16(pairs.iter().copied().map(to_unit));
    characters.map(Result::ok).collect()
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
        assert!(read_file(b"\xff\xfea").is_err());
    }

    #[test]
    fn size_is_limited() {
        let bytes = vec![b' '; TEXT_FILE_MAX_BYTES + 1];
        assert!(read_file(&bytes[1..]).is_ok());
        assert!(read_file(&bytes).unwrap_err().ends_with("16 MiB"));
    }
}
