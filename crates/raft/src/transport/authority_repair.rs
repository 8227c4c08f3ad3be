//! Overwrites the invalid `:authority` of some versions of etcd's Go client, which h2 would reject. 3.5.0 sends
//! `#initially=[ENDPOINTS]`, and 3.4 sends a URL in its maintenance calls.
//!
//! The filter edits the HPACK string (RFC 7541) in place, so all frames keep their lengths. The filler takes a whole byte
//! per character, so the new value decodes to no more than the old one. The node's dynamic table therefore keeps every
//! entry that the client's has. The filter turns itself off at the first ordinary authority.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, ReadBuf};

use super::{
    ReadFilter,
    frame_scanner::{FramePart, FrameScanner, HEADERS_TYPE},
};

const CONTINUATION_TYPE: u8 = 9;
/// The flags PADDED and PRIORITY, which add other data to a header block. gRPC clients don't set them.
const EXTRA_DATA_FLAGS: u8 = 0x28;
const NAME: &[u8] = b":authority";
/// The index of [`NAME`] in HPACK's static table.
const NAME_INDEX: u8 = 1;
/// The high bit of a byte. It marks a Huffman-coded string in its first byte, and an unfinished integer in the others.
const HIGH_BIT: u8 = 0x80;
const HUFFMAN_X: u8 = 0xfc;
/// The largest shift within a string's length. Longer strings exceed the limit on headers.
const LENGTH_SHIFT_MAX: u32 = 14;

/// The encoded start of an invalid authority. Only its last byte can change, because the others may have been passed on.
struct InvalidStart {
    is_huffman: bool,
    bytes: &'static [u8],
    /// A last byte that makes the start valid, and completes a character.
    replacement: u8,
}

#[rustfmt::skip] // a table is easiest to read with one row per line
const INVALID_STARTS: &[InvalidStart] = &[
    InvalidStart { is_huffman: false, bytes: b"#", replacement: b'X' },
    InvalidStart { is_huffman: false, bytes: b"http:/", replacement: b'X' },
    InvalidStart { is_huffman: false, bytes: b"https:/", replacement: b'X' },
    InvalidStart { is_huffman: true, bytes: b"\xff\xa3", replacement: 0x60 }, // `#i` becomes `+0`
    InvalidStart { is_huffman: true, bytes: b"\x9d\x29\xae\xe3\x0c", replacement: 0x20 }, // `http://`: `http:30`
    InvalidStart { is_huffman: true, bytes: b"\x9d\x29\xad\x17\x18", replacement: 0x19 }, // `https:/`: `https:3`
];

#[derive(Default)]
pub struct AuthorityRepair {
    frames: FrameScanner,
    is_in_headers: bool,
    state: State,
}

impl AuthorityRepair {
    fn repair(&mut self, data: &mut [u8]) {
        let mut offset = 0;
        while !matches!(self.state, State::Off) && offset < data.len() {
            let (length, part) = self.frames.next_part(&data[offset..]);
            match part {
                FramePart::Header {
                    kind: HEADERS_TYPE,
                    flags,
                    ..
                } if flags & EXTRA_DATA_FLAGS != 0 => self.state = State::Off,
                FramePart::Header { kind, .. } => self.is_in_headers = matches!(kind, HEADERS_TYPE | CONTINUATION_TYPE),
                FramePart::Payload if self.is_in_headers => {
                    self.state = data[offset..][..length].iter_mut().fold(self.state, State::advance);
                }
                FramePart::Payload | FramePart::Other => {}
            }
            offset += length;
        }
    }
}

impl ReadFilter for AuthorityRepair {
    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(stream.poll_read(cx, buffer))?;
        self.repair(&mut buffer.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

/// The meaning of the next byte of a header block.
#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    FieldStart,
    /// The rest of an index or a table size, and the string that follows it.
    Index(Option<Role>),
    StringStart(Role),
    Length {
        text: Text,
        shift: u32,
    },
    Contents {
        text: Text,
        offset: usize,
    },
    Off,
}

#[derive(Clone, Copy)]
enum Role {
    /// A name that has matched [`NAME`] so far.
    MatchingName,
    OtherName,
    /// An authority whose bytes so far begin an [`InvalidStart`].
    Authority(&'static [u8]),
    InvalidAuthority,
    OtherValue,
}

#[derive(Clone, Copy)]
struct Text {
    role: Role,
    is_huffman: bool,
    length: usize,
}

impl State {
    fn advance(self, byte: &mut u8) -> Self {
        let has_high_bit = *byte & HIGH_BIT != 0;
        let low_bits = *byte & !HIGH_BIT;
        match self {
            Self::FieldStart => Self::start_field(*byte),
            Self::Index(next) if !has_high_bit => next.map_or(Self::FieldStart, Self::StringStart),
            Self::Index(_) | Self::Off => self,
            Self::StringStart(role) => {
                let text = Text {
                    role,
                    is_huffman: has_high_bit,
                    length: low_bits.into(),
                };
                if low_bits == !HIGH_BIT {
                    Self::Length { text, shift: 0 }
                } else {
                    text.at(0)
                }
            }
            Self::Length { shift, .. } if shift > LENGTH_SHIFT_MAX => Self::Off,
            Self::Length { mut text, shift } => {
                text.length += usize::from(low_bits) << shift;
                if has_high_bit {
                    Self::Length { text, shift: shift + 7 }
                } else {
                    text.at(0)
                }
            }
            Self::Contents { text, offset } => text.advance(offset, byte),
        }
    }

    /// Reads the first byte of a field (RFC 7541, section 6).
    fn start_field(byte: u8) -> Self {
        let (index_mask, is_literal) = match byte {
            0x80.. => (0x7f, false),
            0x40.. => (0x3f, true),
            0x20.. => (0x1f, false),
            _ => (0x0f, true),
        };
        match byte & index_mask {
            index if index == index_mask => Self::Index(is_literal.then_some(Role::OtherValue)),
            _ if !is_literal => Self::FieldStart,
            0 => Self::StringStart(Role::MatchingName),
            NAME_INDEX => Self::StringStart(Role::Authority(&[])),
            _ => Self::StringStart(Role::OtherValue),
        }
    }
}

impl Text {
    /// Returns the state after `offset` bytes of this string.
    fn at(self, offset: usize) -> State {
        match self.role {
            _ if offset < self.length => State::Contents { text: self, offset },
            Role::MatchingName if self.length == NAME.len() && !self.is_huffman => {
                State::StringStart(Role::Authority(&[]))
            }
            Role::MatchingName | Role::OtherName => State::StringStart(Role::OtherValue),
            Role::Authority(_) | Role::InvalidAuthority | Role::OtherValue => State::FieldStart,
        }
    }

    fn advance(mut self, offset: usize, byte: &mut u8) -> State {
        match self.role {
            Role::MatchingName if NAME.get(offset) != Some(&*byte) => self.role = Role::OtherName,
            Role::Authority(seen) => {
                let continues = |start: &&InvalidStart| {
                    start.is_huffman == self.is_huffman
                        && start.bytes.starts_with(seen)
                        && start.bytes.get(offset) == Some(&*byte)
                };
                match INVALID_STARTS.iter().find(continues) {
                    None => return State::Off,
                    Some(start) if start.bytes.len() > offset + 1 => {
                        self.role = Role::Authority(&start.bytes[..=offset]);
                    }
                    Some(start) => {
                        *byte = start.replacement;
                        self.role = Role::InvalidAuthority;
                    }
                }
            }
            Role::InvalidAuthority => *byte = if self.is_huffman { HUFFMAN_X } else { b'X' },
            Role::MatchingName | Role::OtherName | Role::OtherValue => {}
        }
        self.at(offset + 1)
    }
}
