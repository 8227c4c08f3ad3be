//! A frame-level HTTP/2 client. Unlike a library, it can send frames that violate RFC 9113.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
const ACK: u8 = 0x1;
const FRAME_HEADER_BYTES: usize = 9;

const DATA: u8 = 0x0;
const HEADERS: u8 = 0x1;
const RST_STREAM: u8 = 0x3;
const SETTINGS: u8 = 0x4;
const PING: u8 = 0x6;
const GOAWAY: u8 = 0x7;
const WINDOW_UPDATE: u8 = 0x8;
const CONTINUATION: u8 = 0x9;

const INITIAL_WINDOW_SIZE: u16 = 0x4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("the frame is short").to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [head, payload.to_vec()].concat()
}

pub(crate) fn settings(values: &[(u16, u32)]) -> Vec<u8> {
    let payload: Vec<u8> = values
        .iter()
        .flat_map(|(id, value)| [id.to_be_bytes().to_vec(), value.to_be_bytes().to_vec()].concat())
        .collect();
    frame(SETTINGS, 0, 0, &payload)
}

/// Returns a SETTINGS frame that sets the initial flow-control window of each stream.
pub(crate) fn initial_window_settings(bytes: u32) -> Vec<u8> {
    settings(&[(INITIAL_WINDOW_SIZE, bytes)])
}

pub(crate) fn headers(stream: u32, flags: u8, block: &[u8]) -> Vec<u8> {
    frame(HEADERS, flags, stream, block)
}

pub(crate) fn continuation(stream: u32, flags: u8, block: &[u8]) -> Vec<u8> {
    frame(CONTINUATION, flags, stream, block)
}

pub(crate) fn data(stream: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    frame(DATA, flags, stream, payload)
}

pub(crate) fn rst_stream(stream: u32) -> Vec<u8> {
    // Error code 8 is CANCEL.
    frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes())
}

pub(crate) fn ping() -> Vec<u8> {
    frame(PING, 0, 0, &[7; 8])
}

/// Returns the acknowledgement of a ping.
pub(crate) fn ping_ack() -> Vec<u8> {
    frame(PING, ACK, 0, &[8; 8])
}

pub(crate) fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

/// Returns a gRPC message with its five-byte prefix.
pub(crate) fn grpc_message(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("the message is short").to_be_bytes();
    [&[0], length.as_slice(), bytes].concat()
}

/// Encodes a header field without indexing (RFC 7541, section 6.2.2).
pub(crate) fn header_field(name: &str, value: &str) -> Vec<u8> {
    [vec![0], hpack_string(name), hpack_string(value)].concat()
}

fn hpack_string(text: &str) -> Vec<u8> {
    [hpack_integer(text.len()), text.as_bytes().to_vec()].concat()
}

/// Encodes an integer with a prefix of seven bits (RFC 7541, section 5.1).
fn hpack_integer(value: usize) -> Vec<u8> {
    let Some(mut rest) = value.checked_sub(127) else {
        return vec![u8::try_from(value).expect("the value is less than 127")];
    };
    let mut bytes = vec![127];
    while rest >= 128 {
        bytes.push(u8::try_from(rest % 128 + 128).expect("the value fits into a byte"));
        rest /= 128;
    }
    bytes.push(u8::try_from(rest).expect("the value is less than 128"));
    bytes
}

/// Returns the HPACK-encoded headers of a gRPC request.
pub(crate) fn request_headers(path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
    let mut block = vec![0x83, 0x86]; // :method POST, :scheme http
    block.extend(header_field(":path", path));
    block.extend(header_field(":authority", "n"));
    block.extend(header_field("te", "trailers"));
    if !extra_headers.iter().any(|(name, _)| *name == "content-type") {
        block.extend(header_field("content-type", "application/grpc"));
    }
    for (name, value) in extra_headers {
        block.extend(header_field(name, value));
    }
    block
}

/// The result of waiting for a connection to close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// The other end sent GOAWAY with this error code.
    GoAway(u32),
    /// The other end closed the connection.
    Closed,
    /// The connection is still open.
    Open,
}

/// An HTTP/2 connection that sends and receives individual frames.
pub(crate) struct RawConnection {
    read: OwnedReadHalf,
    write: OwnedWriteHalf,
}

impl RawConnection {
    pub(crate) async fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (read, write) = stream.into_split();
        Ok(Self { read, write })
    }

    /// Opens a connection and starts HTTP/2.
    pub(crate) async fn open_http2(address: SocketAddr) -> io::Result<Self> {
        let mut connection = Self::open(address).await?;
        connection.send(&[PREFACE, &settings(&[])].concat()).await?;
        Ok(connection)
    }

    /// Sends bytes. Fails if the other end doesn't accept them within 20 s.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let sent = tokio::time::timeout(Duration::from_secs(20), self.write.write_all(bytes)).await;
        sent.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Reads until the other end closes the connection or `timeout` elapses.
    pub(crate) async fn wait_for_close(&mut self, acknowledge_pings: bool, timeout: Duration) -> ConnectionState {
        let mut error_code = None;
        let reading = async {
            while let Some((kind, flags, payload)) = self.next_frame().await {
                if kind == GOAWAY {
                    let code = payload.get(4..8).and_then(|code| code.try_into().ok());
                    error_code = code.map(u32::from_be_bytes);
                }
                let is_ping = kind == PING && flags & ACK == 0;
                if acknowledge_pings && is_ping && self.send(&frame(PING, ACK, 0, &payload)).await.is_err() {
                    break;
                }
            }
        };
        let result = tokio::time::timeout(timeout, reading).await;
        match (result, error_code) {
            (_, Some(code)) => ConnectionState::GoAway(code),
            (Ok(()), None) => ConnectionState::Closed,
            (Err(_elapsed), None) => ConnectionState::Open,
        }
    }

    /// Reads the response to the only call on this connection, and returns whether it contains a message.
    pub(crate) async fn response_has_message(&mut self) -> bool {
        while let Some((kind, flags, payload)) = self.next_frame().await {
            match kind {
                DATA if !payload.is_empty() => return true,
                DATA | HEADERS if flags & END_STREAM != 0 => break,
                RST_STREAM => break,
                _ => {}
            }
        }
        false
    }

    /// Returns the type, flags and payload of the next frame, or `None` if the connection is closed.
    async fn next_frame(&mut self) -> Option<(u8, u8, Vec<u8>)> {
        let mut head = [0; FRAME_HEADER_BYTES];
        self.read.read_exact(&mut head).await.ok()?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; usize::try_from(length).expect("a frame length has 24 bits")];
        self.read.read_exact(&mut payload).await.ok()?;
        Some((head[3], head[4], payload))
    }

    /// Reads text until the other end closes the connection or `timeout` elapses.
    pub(crate) async fn read_text(&mut self, timeout: Duration) -> String {
        let mut text = Vec::new();
        // On timeout, return whatever has been read so far.
        let _elapsed = tokio::time::timeout(timeout, self.read.read_to_end(&mut text)).await;
        String::from_utf8_lossy(&text).into_owned()
    }
}
