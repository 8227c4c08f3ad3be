//! A ZooKeeper session. It sets no watches, so the responses are in the order of the requests.

use std::{io, time::Duration};

use bytes::Bytes;
use roster_api::transport::ByteStream;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, split},
    time::timeout,
};

use super::wire::{self, Acl, Opcode, Response, Stat, Write};
use crate::cli::{
    failure::Failure,
    import::source::{connection::connection_failure, copy_host::ImportId, secret::Login},
};

const RESPONSE_MAX_BYTES: usize = 64 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const NO_NODE: i32 = -101;
const BAD_VERSION: i32 = -103;
const NODE_EXISTS: i32 = -110;
const NO_AUTH: i32 = -102;
/// The error codes for a lost connection, a timeout, an expired or moved session, and a throttled request.
const TEMPORARY_ERRORS: [i32; 5] = [-4, -7, -112, -118, -127];
/// The requests for one node. The children come first, so that the sequence number in the later `Stat` is above theirs.
const READS: [Opcode; 3] = [Opcode::GetChildren, Opcode::GetData, Opcode::GetAcl];

pub(super) struct Node {
    pub(super) path: String,
    pub(super) children: Vec<String>,
    pub(super) data: Option<Bytes>,
    pub(super) stat: Stat,
    pub(super) acl: Acl,
}

impl Node {
    /// Returns the import whose copy this node is.
    pub(super) fn copy_of(&self) -> Option<ImportId> {
        self.acl.copy_of(self.data.as_deref().unwrap_or_default())
    }
}

pub(super) struct Client {
    stream: BufReader<Box<dyn ByteStream>>,
    xid: i32,
    /// The ensemble's last transaction at the last sync.
    pub(super) zxid: i64,
}

impl Client {
    /// Starts a session, and waits until its server has caught up with the leader.
    pub(super) async fn start(stream: Box<dyn ByteStream>, login: Option<&Login>) -> Result<Self, Failure> {
        let mut client = Self {
            stream: BufReader::new(stream),
            xid: 0,
            zxid: 0,
        };
        client.exchange(&[wire::connect_request()]).await?;
        if let Some(Login { user, password }) = login {
            check_headers(
                &mut client
                    .exchange(&[wire::auth_request(user, &password.current())])
                    .await?,
                "/",
            )?;
        }
        client.sync().await?;
        Ok(client)
    }

    pub(super) async fn sync(&mut self) -> Result<(), Failure> {
        let sync = self.request(Opcode::Sync, Some("/"));
        let mut responses = self.exchange(&[sync]).await?;
        self.zxid = responses[0].zxid().map_err(|error| invalid_response(&error))?;
        check_headers(&mut responses, "/").map(drop)
    }

    /// Returns false if the node or its parent isn't in the state that the write expects.
    pub(super) async fn write(&mut self, path: &str, write: Write<'_>) -> Result<bool, Failure> {
        let request = wire::write_request(self.next_xid(), path, &write);
        match self.exchange(&[request]).await?[0]
            .error_code()
            .map_err(|error| invalid_response(&error))?
        {
            0 => Ok(true),
            NO_NODE | BAD_VERSION | NODE_EXISTS => Ok(false),
            NO_AUTH => Err(Failure::Other(format!(
                "cannot write {path:?}: an ACL denies it; check --source-user"
            ))),
            code => Err(Failure::Unavailable(format!(
                "cannot write {path:?}: ZooKeeper returned error {code}"
            ))),
        }
    }

    /// Reads nodes in one round trip, and leaves out those that no longer exist.
    pub(super) async fn read(&mut self, paths: Vec<String>) -> Result<Vec<Node>, Failure> {
        let mut requests = Vec::new();
        for path in &paths {
            requests.extend(READS.map(|opcode| self.request(opcode, Some(path))));
        }
        let mut responses = self.exchange(&requests).await?;
        let mut nodes = Vec::new();
        for (path, responses) in paths.into_iter().zip(responses.as_chunks_mut().0) {
            if check_headers(responses.as_mut_slice(), &path)? {
                nodes.push(decode_node(path, responses).map_err(|error| invalid_response(&error))?);
            }
        }
        Ok(nodes)
    }

    pub(super) async fn close(mut self) {
        let close = self.request(Opcode::Close, None);
        // If this fails, the session expires.
        let _ = self.exchange(&[close]).await;
    }

    fn request(&mut self, opcode: Opcode, path: Option<&str>) -> Vec<u8> {
        wire::request(self.next_xid(), opcode, path)
    }

    fn next_xid(&mut self) -> i32 {
        self.xid = self.xid % i32::MAX + 1;
        self.xid
    }

    /// Sends and receives at the same time, because a server stops reading while its responses are unread.
    async fn exchange(&mut self, requests: &[Vec<u8>]) -> Result<Vec<Response>, Failure> {
        let (mut reader, mut writer) = split(&mut self.stream);
        let mut responses = Vec::new();
        let send = async {
            writer.write_all(&requests.concat()).await?;
            writer.flush().await
        };
        let receive = async {
            while responses.len() < requests.len() {
                responses.push(timeout(RESPONSE_TIMEOUT, read_response(&mut reader)).await??);
            }
            Ok(())
        };
        match tokio::try_join!(send, receive) {
            Ok(_) => Ok(responses),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(invalid_response(&error)),
            Err(error) => Err(connection_failure(&error)),
        }
    }
}

async fn read_response(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Response> {
    let length = reader.read_u32().await? as usize;
    if length > RESPONSE_MAX_BYTES {
        let reason = format!(
            "it exceeds {} MiB, or the server speaks another protocol",
            RESPONSE_MAX_BYTES >> 20
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await?;
    Ok(Response(bytes.into()))
}

/// Reads the headers of the responses about a node. Returns false if it doesn't exist.
fn check_headers(responses: &mut [Response], path: &str) -> Result<bool, Failure> {
    for response in responses {
        let code = response.error_code().map_err(|error| invalid_response(&error))?;
        let describe = || format!("cannot read {path:?}: ZooKeeper returned error {code}");
        match code {
            0 => {}
            NO_NODE => return Ok(false),
            NO_AUTH => {
                let advice = "check --source-user and its password, or pass --exclude";
                return Err(Failure::Other(format!(
                    "cannot read {path:?}: its ACL denies access; {advice}"
                )));
            }
            _ if TEMPORARY_ERRORS.contains(&code) => return Err(Failure::Unavailable(describe())),
            _ => return Err(Failure::Other(describe())),
        }
    }
    Ok(true)
}

fn decode_node(path: String, [children, data, acl]: &mut [Response; READS.len()]) -> io::Result<Node> {
    Ok(Node {
        path,
        children: children.strings()?,
        data: data.buffer()?,
        stat: data.stat()?,
        acl: acl.acl()?,
    })
}

fn invalid_response(error: &io::Error) -> Failure {
    Failure::Other(format!("invalid response from ZooKeeper: {error}"))
}
