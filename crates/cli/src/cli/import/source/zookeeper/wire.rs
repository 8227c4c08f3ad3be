//! Encodes and decodes the few messages of ZooKeeper's protocol that an import needs.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes};

const SESSION_TIMEOUT_MS: i32 = 30_000;
const PASSWORD_BYTES: usize = 16;
const AUTH_XID: i32 = -4;
const PERSISTENT: i32 = 0;

#[derive(Clone, Copy)]
pub(super) enum Opcode {
    Close = -11,
    Create = 1,
    Delete = 2,
    GetData = 4,
    SetData = 5,
    GetAcl = 6,
    SetAcl = 7,
    Sync = 9,
    GetChildren = 12,
    Auth = 100,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct AclEntry {
    pub(super) permissions: i32,
    pub(super) scheme: String,
    pub(super) id: String,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Acl(pub(super) Vec<AclEntry>);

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

/// A change of one node.
pub(super) enum Write<'a> {
    Create { data: &'a [u8], acl: &'a Acl },
    SetData { data: &'a [u8], version: i32 },
    SetAcl { acl: &'a Acl, version: i32 },
    Delete { version: i32 },
}

pub(super) fn write_request(xid: i32, path: &str, write: &Write<'_>) -> Vec<u8> {
    let (opcode, fields, last) = match *write {
        Write::Create { data, acl } => (
            Opcode::Create,
            [with_length(data), encode_acl(acl)].concat(),
            PERSISTENT,
        ),
        Write::SetData { data, version } => (Opcode::SetData, with_length(data), version),
        Write::SetAcl { acl, version } => (Opcode::SetAcl, encode_acl(acl), version),
        Write::Delete { version } => (Opcode::Delete, Vec::new(), version),
    };
    let mut body = Vec::new();
    body.put_i32(xid);
    body.put_i32(opcode as i32);
    body.extend(with_length(path.as_bytes()));
    body.extend(fields);
    body.put_i32(last);
    with_length(&body)
}

fn encode_acl(Acl(entries): &Acl) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_u32(u32::try_from(entries.len()).expect("the entries have fitted into a response"));
    for AclEntry {
        permissions,
        scheme,
        id,
    } in entries
    {
        bytes.put_i32(*permissions);
        bytes.extend(with_length(scheme.as_bytes()));
        bytes.extend(with_length(id.as_bytes()));
    }
    bytes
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

    /// Returns the zxid of the header, which stays unread.
    pub(super) fn zxid(&self) -> io::Result<i64> {
        let mut header = self.0.clone();
        let _xid = header.try_get_i32()?;
        Ok(header.try_get_i64()?)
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

    pub(super) fn acl(&mut self) -> io::Result<Acl> {
        let entries = (0..self.0.try_get_i32()?).map(|_| {
            Ok(AclEntry {
                permissions: self.0.try_get_i32()?,
                scheme: self.string()?,
                id: self.string()?,
            })
        });
        entries.collect::<io::Result<_>>().map(Acl)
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
