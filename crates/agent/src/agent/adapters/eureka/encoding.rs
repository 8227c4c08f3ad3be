//! Compresses the lists that all clients read again and again.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Chooses by the value of `Accept-Encoding`, in lower case.
    pub(super) fn accepted_by(header: &str) -> Self {
        let is_refusal = |parameter: &str| parameter.strip_prefix("q=").is_some_and(|it| it.parse() == Ok(0.0_f32));
        let accepts_gzip = header.split(',').any(|item| {
            let mut parts = item.split(';').map(str::trim);
            parts.next() == Some("gzip") && !parts.any(is_refusal)
        });
        if accepts_gzip { Self::Gzip } else { Self::Identity }
    }

    pub(super) fn encode(self, text: String) -> Vec<u8> {
        if self == Self::Identity {
            return text.into();
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let written = encoder.write_all(text.as_bytes());
        written
            .and_then(|()| encoder.finish())
            .expect("a vector accepts any write")
    }
}
