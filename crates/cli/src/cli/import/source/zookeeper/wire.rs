//! Encodes and decodes the few messages of ZooKeeper's protocol that an import needs.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes};

const SESSION_TIMEOUT_MS: i32 = 30_000;
const PASSWORD_BYTES: usize = 16;
const AUTH_XID: i32 = -4;
const ALL_PERMISSIONS: i32 = 31;

#[derive(Clone, Copy)]
pub(super) enum Opcode {
    Close = -11,
    GetData = 4,
    GetAcl = 6,
    Sync = 9,
    GetChildren = 12,
    Auth = 100,
}

pub(super) struct Stat {
    pub(super) mzxid: i64,
    pub(super) ctime: i64,
    pub(super) mtime: i64,
    pub(super) version: i32,
    pub(super) cversion: i32,
    pub(super) aversion: i32,
    pub(super) is_ephemeral: bool,
    pub(super) child_count: i32,
    pub(super) pzxid: i64,
}

pub(super) fn connect_request() -> Vec<u8> {
    let mut body = Vec::new();
    body.put_i32(0); // protocol version
    body.put_i64(0); // last zxid seen
    body.put_i32(SESSION_TIMEOUT_MS);
    body.put_i64(0); // session id
    body.extend(with_length(&[0; PASSWORD_BYTES]));
    body.put_u8(0); // a read-only server, which may be stale, must refuse the session
    with_length(&body)
}

pub(super) fn auth_request(user: &str, password: &str) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_i32(AUTH_XID);
    body.put_i32(Opcode::Auth as i32);
    body.put_i32(0); // unused
    body.extend(with_length(b"digest"));
    body.extend(with_length(format!("{user}:{password}").as_bytes()));
    with_length(&body)
}

pub(super) fn request(xid: i32, opcode: Opcode, path: Option<&str>) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_i32(xid);
    body.put_i32(opcode as i32);
    if let Some(path) = path {
        body.extend(with_length(path.as_bytes()));
    }
    if matches!(opcode, Opcode::GetData | Opcode::GetChildren) {
        body.put_u8(0); // no watch
    }
    with_length(&body)
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("paths and passwords are shorter than 4 GiB");
    [&length.to_be_bytes()[..], bytes].concat()
}

/// The unread part of a response.
pub(super) struct Response(pub(super) Bytes);

impl Response {
    /// Reads the header, and returns its error code.
    pub(super) fn error_code(&mut self) -> io::Result<i32> {
        let _xid = self.0.try_get_i32()?;
        let _zxid = self.0.try_get_i64()?;
        Ok(self.0.try_get_i32()?)
    }

    pub(super) fn buffer(&mut self) -> io::Result<Option<Bytes>> {
        match usize::try_from(self.0.try_get_i32()?) {
            Ok(length) if length <= self.0.len() => Ok(Some(self.0.split_to(length))),
            Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
            Err(_) => Ok(None),
        }
    }

    fn string(&mut self) -> io::Result<String> {
        String::from_utf8(self.buffer()?.unwrap_or_default().into()).map_err(io::Error::other)
    }

    pub(super) fn strings(&mut self) -> io::Result<Vec<String>> {
        (0..self.0.try_get_i32()?).map(|_| self.string()).collect()
    }

    /// Reads an ACL, and returns true if it lets anybody do anything.
    pub(super) fn acl_is_open(&mut self) -> io::Result<bool> {
        let mut granted = 0;
        for _ in 0..self.0.try_get_i32()? {
            let permissions = self.0.try_get_i32()?;
            if [self.string()?, self.string()?] == ["world", "anyone"] {
                granted |= permissions;
            }
        }
        Ok(granted & ALL_PERMISSIONS == ALL_PERMISSIONS)
    }

    pub(super) fn stat(&mut self) -> io::Result<Stat> {
        let _czxid = self.0.try_get_i64()?;
        Ok(Stat {
            mzxid: self.0.try_get_i64()?,
            ctime: self.0.try_get_i64()?,
            mtime: self.0.try_get_i64()?,
            version: self.0.try_get_i32()?,
            cversion: self.0.try_get_i32()?,
            aversion: self.0.try_get_i32()?,
            is_ephemeral: self.0.try_get_i64()? != 0,
            child_count: {
                let _data_length = self.0.try_get_i32()?;
                self.0.try_get_i32()?
            },
            pzxid: self.0.try_get_i64()?,
        })
    }
}
