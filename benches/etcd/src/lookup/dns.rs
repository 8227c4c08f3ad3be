//! Queries the A records of a service over UDP.

use std::{fmt::Display, time::Duration};

use domain::base::{Message, MessageBuilder, Name, Rtype};
use roster_bench::measure::{CallError, ClosedLoopClient};
use tokio::{net::UdpSocket, time::timeout};

use super::{SERVICE, check_count};

/// The size of response that a query asks for. Without EDNS, Consul would only return three records.
const RESPONSE_MAX_BYTES: u16 = 1_232;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Client {
    socket: UdpSocket,
    query: Message<Vec<u8>>,
}

fn failed(error: impl Display) -> CallError {
    CallError::new("FAILED", error.to_string())
}

impl Client {
    pub(super) async fn connect(address: &str) -> Result<Self, CallError> {
        let socket = UdpSocket::bind("127.0.0.1:0").await.map_err(failed)?;
        socket.connect(address).await.map_err(failed)?;
        let name = Name::vec_from_str(&format!("{SERVICE}.service.consul")).map_err(failed)?;
        let mut question = MessageBuilder::new_vec().question();
        question.push((name, Rtype::A)).map_err(failed)?;
        let mut additional = question.additional();
        let edns = additional.opt(|opt| {
            opt.set_udp_payload_size(RESPONSE_MAX_BYTES);
            Ok(())
        });
        edns.map_err(failed)?;
        let query = additional.into_message();
        Ok(Self { socket, query })
    }
}

impl ClosedLoopClient for Client {
    async fn call(&mut self) -> Result<u64, CallError> {
        self.socket.send(self.query.as_slice()).await.map_err(failed)?;
        let mut buffer = [0; RESPONSE_MAX_BYTES as usize];
        let length = timeout(RESPONSE_TIMEOUT, self.socket.recv(&mut buffer)).await;
        let length = length.map_err(failed)?.map_err(failed)?;
        let response = Message::from_slice(&buffer[..length]).map_err(failed)?;
        check_count(response.header_counts().ancount().into())
    }
}
