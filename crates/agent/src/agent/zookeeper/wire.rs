//! ZooKeeper's wire format. Frames consist of big-endian integers and length-prefixed strings and lists.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::agent::connection::{REQUEST_MAX_BYTES, malformed};

/// The first message of a connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Handshake {
    Connect(Connect),
    /// The command `ruok`.
    AreYouOk,
    /// The command `srvr`.
    ServerStatus,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Connect {
    pub(super) last_zxid: i64,
    pub(super) timeout_ms: i32,
    /// The session to resume, or 0 for a new one.
    pub(super) session_id: i64,
    pub(super) password: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchKind {
    /// Fires once, when the node is created, changed or deleted.
    Data,
    /// Fires once, when a child is created or deleted.
    Children,
    Persistent,
    /// Fires for every node at or below the path.
    Recursive,
}

#[derive(Debug, PartialEq, Eq)]
pub struct RestoredWatch {
    pub(super) kind: WatchKind,
    pub(super) path: String,
    /// True if the node existed when the client set the watch.
    pub(super) existed: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Request {
    Create {
        path: String,
        data: Bytes,
        flags: i32,
        with_stat: bool,
    },
    Delete {
        path: String,
        version: i32,
    },
    SetData {
        path: String,
        data: Bytes,
        version: i32,
    },
    Exists {
        path: String,
        watch: bool,
    },
    GetData {
        path: String,
        watch: bool,
    },
    GetChildren {
        path: String,
        watch: bool,
        with_stat: bool,
    },
    Sync {
        path: String,
    },
    AddWatch {
        path: String,
        kind: WatchKind,
    },
    RemoveWatches {
        path: String,
        kinds: &'static [WatchKind],
    },
    /// Restores the watches after a reconnect.
    SetWatches {
        zxid: i64,
        watches: Vec<RestoredWatch>,
    },
    /// A ping or an authentication request. The agent acknowledges both, and ignores the credentials.
    Acknowledge,
    Close,
    Unimplemented,
}

/// Removes the first message from the buffer, or returns `None` if it is incomplete.
pub fn decode_handshake(buffer: &mut BytesMut) -> io::Result<Option<Handshake>> {
    match buffer.first_chunk() {
        Some(b"ruok") => return Ok(Some(Handshake::AreYouOk)),
        Some(b"srvr") => return Ok(Some(Handshake::ServerStatus)),
        _ => {}
    }
    decode_frame(buffer, |reader| {
        let _protocol_version = reader.int().filter(|version| *version == 0)?;
        Some(Handshake::Connect(Connect {
            last_zxid: reader.long()?,
            timeout_ms: reader.int()?,
            session_id: reader.long()?,
            password: reader.bytes()?,
        }))
    })
}

/// Consumes the next request from the buffer, and returns it with its id. Returns `None` if the buffer doesn't contain
/// a complete request yet.
pub fn decode_request(buffer: &mut BytesMut) -> io::Result<Option<(i32, Request)>> {
    decode_frame(buffer, |reader| Some((reader.int()?, reader.request()?)))
}

fn decode_frame<T>(buffer: &mut BytesMut, read: impl FnOnce(&mut Reader) -> Option<T>) -> io::Result<Option<T>> {
    let Some(length) = buffer.first_chunk().map(|prefix| u32::from_be_bytes(*prefix) as usize) else {
        return Ok(None);
    };
    if length > REQUEST_MAX_BYTES {
        return Err(malformed("the request is too large"));
    }
    if buffer.len() < 4 + length {
        return Ok(None);
    }
    buffer.advance(4);
    let message = read(&mut Reader(buffer.split_to(length).freeze()));
    message.map(Some).ok_or_else(|| malformed("the request is malformed"))
}

struct Reader(Bytes);

impl Reader {
    fn request(&mut self) -> Option<Request> {
        Some(match self.int()? {
            // create, create2 and createContainer
            code @ (1 | 15 | 19) => {
                let (path, data) = (self.string()?, self.bytes()?);
                let _access_control = self.list(|reader| Some((reader.int()?, reader.bytes()?, reader.bytes()?)))?;
                Request::Create {
                    path,
                    data,
                    flags: self.int()?,
                    with_stat: code != 1,
                }
            }
            2 => Request::Delete {
                path: self.string()?,
                version: self.int()?,
            },
            3 => Request::Exists {
                path: self.string()?,
                watch: self.flag()?,
            },
            4 => Request::GetData {
                path: self.string()?,
                watch: self.flag()?,
            },
            5 => Request::SetData {
                path: self.string()?,
                data: self.bytes()?,
                version: self.int()?,
            },
            code @ (8 | 12) => Request::GetChildren {
                path: self.string()?,
                watch: self.flag()?,
                with_stat: code == 12,
            },
            9 => Request::Sync { path: self.string()? },
            11 | 100 => Request::Acknowledge,
            18 => Request::RemoveWatches {
                path: self.string()?,
                kinds: match self.int()? {
                    1 => &[WatchKind::Children],
                    2 => &[WatchKind::Data],
                    4 => &[WatchKind::Persistent],
                    5 => &[WatchKind::Recursive],
                    _ => &[
                        WatchKind::Data,
                        WatchKind::Children,
                        WatchKind::Persistent,
                        WatchKind::Recursive,
                    ],
                },
            },
            code @ (101 | 105) => self.set_watches_request(code == 105)?,
            106 => Request::AddWatch {
                path: self.string()?,
                kind: if self.int()? == 0 {
                    WatchKind::Persistent
                } else {
                    WatchKind::Recursive
                },
            },
            -11 => Request::Close,
            _ => Request::Unimplemented,
        })
    }

    fn set_watches_request(&mut self, has_persistent: bool) -> Option<Request> {
        let (zxid, mut watches) = (self.long()?, Vec::new());
        let lists = [
            (WatchKind::Data, true),
            (WatchKind::Data, false),
            (WatchKind::Children, true),
            (WatchKind::Persistent, false),
            (WatchKind::Recursive, false),
        ];
        for (kind, existed) in lists.into_iter().take(if has_persistent { 5 } else { 3 }) {
            watches.extend(self.list(|reader| {
                Some(RestoredWatch {
                    kind,
                    path: reader.string()?,
                    existed,
                })
            })?);
        }
        Some(Request::SetWatches { zxid, watches })
    }

    fn flag(&mut self) -> Option<bool> {
        Some(self.0.try_get_u8().ok()? != 0)
    }

    fn int(&mut self) -> Option<i32> {
        self.0.try_get_i32().ok()
    }

    fn long(&mut self) -> Option<i64> {
        self.0.try_get_i64().ok()
    }

    /// Reads a length prefix. A length of -1 denotes null, and is treated as 0.
    fn length(&mut self) -> Option<usize> {
        Some(usize::try_from(self.int()?).unwrap_or(0)).filter(|length| *length <= self.0.len())
    }

    fn bytes(&mut self) -> Option<Bytes> {
        let length = self.length()?;
        Some(self.0.split_to(length))
    }

    fn string(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }

    fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.length()?).map(|_| read(self)).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorCode {
    Unimplemented = -6,
    BadArguments = -8,
    NoNode = -101,
    NoAuth = -102,
    BadVersion = -103,
    NodeExists = -110,
    NotEmpty = -111,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

/// The metadata of a node.
#[derive(Debug, Default)]
pub(super) struct Stat {
    pub(super) created_zxid: i64,
    pub(super) modified_zxid: i64,
    pub(super) created_at_ms: u64,
    pub(super) modified_at_ms: u64,
    pub(super) version: i32,
    pub(super) ephemeral_owner: i64,
    pub(super) children_zxid: i64,
}

/// Builds the body of a message.
#[derive(Debug, Default)]
pub(super) struct Writer(Vec<u8>);

impl Writer {
    pub(super) fn int(mut self, number: i32) -> Self {
        self.0.put_i32(number);
        self
    }

    pub(super) fn long(mut self, number: i64) -> Self {
        self.0.put_i64(number);
        self
    }

    fn length(self, length: usize) -> Self {
        self.int(length.try_into().unwrap_or(i32::MAX))
    }

    pub(super) fn bytes(self, bytes: impl AsRef<[u8]>) -> Self {
        self.length(bytes.as_ref().len()).append(bytes.as_ref())
    }

    fn append(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self
    }

    pub(super) fn strings<'a>(self, strings: impl ExactSizeIterator<Item = &'a str>) -> Self {
        let writer = self.length(strings.len());
        strings.fold(writer, Self::bytes)
    }

    pub(super) fn stat(self, stat: &Stat, data_length: usize, child_count: usize) -> Self {
        let writer = self.long(stat.created_zxid).long(stat.modified_zxid);
        let writer = writer
            .long(stat.created_at_ms.cast_signed())
            .long(stat.modified_at_ms.cast_signed());
        let (children_version, access_control_version) = (to_version(stat.children_zxid), 0);
        let writer = writer
            .int(stat.version)
            .int(children_version)
            .int(access_control_version);
        writer
            .long(stat.ephemeral_owner)
            .length(data_length)
            .length(child_count)
            .long(stat.children_zxid)
    }

    fn into_frame(self) -> Vec<u8> {
        Self::default().bytes(self.0).0
    }
}

/// Converts a revision count to a ZooKeeper version by truncating it to 31 bits.
pub(super) fn to_version(revisions: i64) -> i32 {
    i32::try_from(revisions & i64::from(i32::MAX)).unwrap_or_default()
}

/// Encodes the response to a [`Connect`]. A timeout of 0 means that the session has expired.
pub(super) fn encode_connect_response(timeout_ms: i32, session_id: i64, password: &[u8]) -> Vec<u8> {
    let (protocol_version, is_read_only) = (0, 0);
    let writer = Writer::default().int(protocol_version).int(timeout_ms).long(session_id);
    writer.bytes(password).append(&[is_read_only]).into_frame()
}

pub(super) fn encode_response(xid: i32, zxid: i64, result: Result<Writer, ErrorCode>) -> Vec<u8> {
    let (code, body) = result.map_or_else(|code| (code as i32, Writer::default()), |body| (0, body));
    Writer::default()
        .int(xid)
        .long(zxid)
        .int(code)
        .append(&body.0)
        .into_frame()
}

pub(super) fn encode_event(event: Event, path: &str) -> Vec<u8> {
    let (notification_xid, no_zxid, state_connected) = (-1, -1, 3);
    let body = Writer::default().int(event as i32).int(state_connected).bytes(path);
    encode_response(notification_xid, no_zxid, Ok(body))
}
