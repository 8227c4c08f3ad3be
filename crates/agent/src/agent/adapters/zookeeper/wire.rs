//! Decodes ZooKeeper's requests. Frames consist of big-endian integers and length-prefixed strings and lists.

use std::{fmt, io};

use bytes::{Buf as _, Bytes, BytesMut};

use super::reply::ErrorCode;
use crate::agent::limits::connection::{REQUEST_MAX_BYTES, malformed};

/// The maximum size of a request after the handshake, as in ZooKeeper.
pub(super) const FRAME_MAX_BYTES: usize = 1 << 20;
pub(super) const MULTI_OPERATIONS_MAX: usize = 1_000;
/// The permissions, scheme and id of the ACL entry that allows everything to everybody.
pub(super) const OPEN_ACL: (i32, &str, &str) = (31, "world", "anyone");

/// The codes of the operations that a `multi` can contain.
pub(super) mod code {
    pub(in crate::agent) const CREATE: i32 = 1;
    pub(in crate::agent) const DELETE: i32 = 2;
    pub(in crate::agent) const GET_DATA: i32 = 4;
    pub(in crate::agent) const SET_DATA: i32 = 5;
    pub(in crate::agent) const GET_CHILDREN: i32 = 8;
    pub(in crate::agent) const CHECK: i32 = 13;
    pub(in crate::agent) const CREATE_WITH_STAT: i32 = 15;
    pub(in crate::agent) const CREATE_CONTAINER: i32 = 19;
    pub(in crate::agent) const CREATE_WITH_TTL: i32 = 21;
}

/// The first message of a connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Handshake {
    Connect(Connect),
    /// A four-letter command, such as `ruok`.
    Command(String),
}

#[derive(Debug, PartialEq, Eq)]
pub struct Connect {
    pub(super) last_zxid: i64,
    pub(super) timeout_ms: i32,
    /// The session to resume, or 0 for a new one.
    pub(super) session_id: i64,
    pub(super) password: Bytes,
    /// A client that doesn't send the flag doesn't expect it in the response either.
    pub(super) has_read_only_flag: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchKind {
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub(super) path: String,
    pub(super) action: Action,
}

/// The effect of a write. A `version` of `None` matches any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create {
        data: Option<Bytes>,
        mode: Mode,
        with_stat: bool,
        acl: Acl,
    },
    Delete {
        version: Option<i32>,
    },
    SetData {
        data: Option<Bytes>,
        version: Option<i32>,
    },
    SetAcl {
        acl: Acl,
        version: Option<i32>,
    },
    Check {
        version: Option<i32>,
    },
    /// The operation fails, whatever the state of the tree.
    Rejected(ErrorCode),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Acl {
    /// Allows everything to everybody.
    Open,
    /// Allows everything to the creator, or to the holders of these `digest` ids.
    Owners(Vec<String>),
    Other,
}

/// The arguments of `addauth`. `Debug` doesn't show them.
#[derive(PartialEq, Eq)]
pub struct Credentials {
    pub(super) scheme: String,
    pub(super) data: Bytes,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(..)")
    }
}

pub(super) fn check_version(expected: Option<i32>, actual: i32) -> Result<(), ErrorCode> {
    expected
        .is_none_or(|expected| expected == actual)
        .then_some(())
        .ok_or(ErrorCode::BadVersion)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mode {
    pub(super) is_ephemeral: bool,
    pub(super) is_sequential: bool,
    pub(super) is_container: bool,
}

impl Mode {
    pub(super) fn fits_instance(self) -> bool {
        !self.is_sequential && !self.is_container
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Read {
    pub(super) path: String,
    pub(super) query: Query,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Query {
    Exists { watch: bool },
    Data { watch: bool },
    Children { watch: bool, with_stat: bool },
    Acl,
    AddWatch(WatchKind),
    CheckWatches(&'static [WatchKind]),
    RemoveWatches(&'static [WatchKind]),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Request {
    Write(Operation),
    Multi(Vec<Operation>),
    Read(Read),
    /// Reads with their operation codes.
    MultiRead(Vec<(i32, Read)>),
    /// A `multi` with too many operations.
    TooLarge,
    CountDescendants {
        path: String,
    },
    ListEphemerals {
        prefix: String,
    },
    WhoAmI,
    Sync {
        path: String,
    },
    /// Restores the watches after a reconnect.
    SetWatches {
        zxid: i64,
        watches: Vec<RestoredWatch>,
    },
    /// A ping.
    Acknowledge,
    Authenticate(Credentials),
    Close,
    Unimplemented,
}

/// Removes the first message from the buffer, or returns `None` if it is incomplete.
pub fn decode_handshake(buffer: &mut BytesMut) -> io::Result<Option<Handshake>> {
    if let Some(word) = buffer
        .first_chunk::<4>()
        .filter(|word| word.iter().all(u8::is_ascii_lowercase))
    {
        return Ok(Some(Handshake::Command(String::from_utf8_lossy(word).into())));
    }
    decode_frame(buffer, REQUEST_MAX_BYTES, |reader| {
        let _protocol_version = reader.int().filter(|version| *version == 0)?;
        Some(Handshake::Connect(Connect {
            last_zxid: reader.long()?,
            timeout_ms: reader.int()?,
            session_id: reader.long()?,
            password: reader.bytes()?,
            has_read_only_flag: reader.0.has_remaining(),
        }))
    })
}

/// Consumes the next request from the buffer, and returns it with its id. Returns `None` if the buffer doesn't contain
/// a complete request yet.
pub fn decode_request(buffer: &mut BytesMut) -> io::Result<Option<(i32, Request)>> {
    decode_frame(buffer, FRAME_MAX_BYTES, |reader| {
        Some((reader.int()?, reader.request()?))
    })
}

fn decode_frame<T>(
    buffer: &mut BytesMut,
    max_bytes: usize,
    read: impl FnOnce(&mut Reader) -> Option<T>,
) -> io::Result<Option<T>> {
    let Some(length) = buffer.first_chunk().map(|prefix| u32::from_be_bytes(*prefix) as usize) else {
        return Ok(None);
    };
    if length > max_bytes {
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
            code @ (1 | 2 | 5 | 7 | 15 | 19 | 21) => Request::Write(self.operation(code)?),
            code @ (3 | 4 | 6 | 8 | 12 | 17 | 18 | 106) => Request::Read(self.read(code)?),
            9 => Request::Sync { path: self.string()? },
            11 => Request::Acknowledge,
            100 => {
                let (_kind, scheme, data) = (self.int()?, self.string()?, self.bytes()?);
                Request::Authenticate(Credentials { scheme, data })
            }
            14 => self.multi(Self::operation, Request::Multi)?,
            22 => {
                let read = |reader: &mut Self, code| match code {
                    code::GET_DATA | code::GET_CHILDREN => Some((code, reader.read(code)?)),
                    _ => None,
                };
                self.multi(read, Request::MultiRead)?
            }
            code @ (101 | 105) => self.set_watches_request(code == 105)?,
            103 => Request::ListEphemerals { prefix: self.string()? },
            104 => Request::CountDescendants { path: self.string()? },
            107 => Request::WhoAmI,
            -11 => Request::Close,
            _ => Request::Unimplemented,
        })
    }

    fn multi<T>(
        &mut self,
        read: impl Fn(&mut Self, i32) -> Option<T>,
        request: fn(Vec<T>) -> Request,
    ) -> Option<Request> {
        let mut items = Vec::new();
        while items.len() <= MULTI_OPERATIONS_MAX {
            let (code, is_end, _error) = (self.int()?, self.flag()?, self.int()?);
            if is_end {
                return Some(request(items));
            }
            items.push(read(self, code)?);
        }
        Some(Request::TooLarge)
    }

    fn operation(&mut self, code: i32) -> Option<Operation> {
        let path = self.string()?;
        let action = match code {
            code::CREATE | code::CREATE_WITH_STAT | code::CREATE_CONTAINER => self.create(code != code::CREATE)?,
            code::CREATE_WITH_TTL => self
                .create(true)
                .and(self.long())
                .and(Some(Action::Rejected(ErrorCode::Unimplemented)))?,
            code::DELETE => Action::Delete {
                version: self.version()?,
            },
            code::SET_DATA => Action::SetData {
                data: self.nullable_bytes()?,
                version: self.version()?,
            },
            code::CHECK => Action::Check {
                version: self.version()?,
            },
            7 => Action::SetAcl {
                acl: self.acl()?,
                version: self.version()?,
            },
            _ => return None,
        };
        Some(Operation { path, action })
    }

    fn create(&mut self, with_stat: bool) -> Option<Action> {
        let (data, acl, flags) = (self.nullable_bytes()?, self.acl()?, self.int()?);
        let mode = Mode {
            is_ephemeral: flags & 1 != 0,
            is_sequential: flags & 2 != 0,
            is_container: flags == 4,
        };
        Some(match flags {
            0..=4 => Action::Create {
                data,
                mode,
                with_stat,
                acl,
            },
            _ => Action::Rejected(ErrorCode::BadArguments),
        })
    }

    fn acl(&mut self) -> Option<Acl> {
        let entries = self.list(|reader| Some((reader.int()?, reader.string()?, reader.string()?)))?;
        let (all, world, anyone) = OPEN_ACL;
        Some(
            if entries.is_empty() || entries.iter().any(|(permissions, ..)| *permissions != all) {
                Acl::Other
            } else if entries.iter().all(|(_, scheme, id)| scheme == world && id == anyone) {
                Acl::Open
            } else if entries
                .iter()
                .all(|(_, scheme, _)| scheme == "auth" || scheme == "digest")
            {
                let digests = entries.into_iter().filter(|(_, scheme, _)| scheme == "digest");
                Acl::Owners(digests.map(|(.., id)| id).collect())
            } else {
                Acl::Other
            },
        )
    }

    fn read(&mut self, code: i32) -> Option<Read> {
        let path = self.string()?;
        let query = match code {
            3 => Query::Exists { watch: self.flag()? },
            code::GET_DATA => Query::Data { watch: self.flag()? },
            6 => Query::Acl,
            code::GET_CHILDREN | 12 => Query::Children {
                watch: self.flag()?,
                with_stat: code == 12,
            },
            17 => Query::CheckWatches(self.watch_kinds()?),
            18 => Query::RemoveWatches(self.watch_kinds()?),
            106 => Query::AddWatch(if self.int()? == 0 {
                WatchKind::Persistent
            } else {
                WatchKind::Recursive
            }),
            _ => return None,
        };
        Some(Read { path, query })
    }

    fn watch_kinds(&mut self) -> Option<&'static [WatchKind]> {
        use WatchKind::{Children, Data, Persistent, Recursive};
        Some(match self.int()? {
            1 => &[Children],
            2 => &[Data],
            4 => &[Persistent],
            5 => &[Recursive],
            _ => &[Data, Children, Persistent, Recursive],
        })
    }

    fn version(&mut self) -> Option<Option<i32>> {
        self.int().map(|version| (version != -1).then_some(version))
    }

    fn nullable_bytes(&mut self) -> Option<Option<Bytes>> {
        let is_null = i32::from_be_bytes(*self.0.first_chunk()?) < 0;
        self.bytes().map(|bytes| (!is_null).then_some(bytes))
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
