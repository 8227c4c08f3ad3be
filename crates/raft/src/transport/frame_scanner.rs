//! An incremental parser for HTTP/2 frame headers. A frame may be split across any number of reads.

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const HEADERS_TYPE: u8 = 1;
const FRAME_HEADER_BYTES: usize = 9;

pub(super) enum FramePart {
    /// The bytes that complete a frame header.
    Header {
        kind: u8,
        flags: u8,
        stream: u32,
    },
    Payload,
    Other,
}

pub(super) enum FrameScanner {
    Preface {
        received: usize,
    },
    Header {
        bytes: [u8; FRAME_HEADER_BYTES],
        received: usize,
    },
    Payload {
        remaining: usize,
    },
    OtherProtocol,
}

impl Default for FrameScanner {
    fn default() -> Self {
        Self::Preface { received: 0 }
    }
}

impl FrameScanner {
    const FRAME_START: Self = Self::Header {
        bytes: [0; FRAME_HEADER_BYTES],
        received: 0,
    };

    /// Consumes some of the next bytes of the connection. Returns their number, and what they are.
    pub(super) fn next_part(&mut self, data: &[u8]) -> (usize, FramePart) {
        let take = |max: usize| &data[..max.min(data.len())];
        match self {
            Self::Preface { received } => {
                let rest = &PREFACE[*received..];
                let part = take(rest.len());
                *received += part.len();
                if !rest.starts_with(part) {
                    *self = Self::OtherProtocol;
                } else if *received == PREFACE.len() {
                    *self = Self::FRAME_START;
                }
                (part.len(), FramePart::Other)
            }
            Self::Header { bytes, received } => {
                let part = take(FRAME_HEADER_BYTES - *received);
                bytes[*received..][..part.len()].copy_from_slice(part);
                *received += part.len();
                if *received < FRAME_HEADER_BYTES {
                    return (part.len(), FramePart::Other);
                }
                let [high, middle, low, kind, flags, stream @ ..] = *bytes;
                // The highest bit is reserved.
                let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
                let remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
                *self = Self::Payload { remaining };
                (part.len(), FramePart::Header { kind, flags, stream })
            }
            Self::Payload { remaining } => {
                let part = take(*remaining);
                *remaining -= part.len();
                if *remaining == 0 {
                    *self = Self::FRAME_START;
                }
                (part.len(), FramePart::Payload)
            }
            Self::OtherProtocol => (data.len(), FramePart::Other),
        }
    }
}
