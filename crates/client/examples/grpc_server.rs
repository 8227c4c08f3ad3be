//! Serves gRPC's health service as an instance of `greeter`, and stops on SIGTERM without failing a call.

use roster_client::Client;
use tokio::signal::unix::{SignalKind, signal};
use tonic::transport::{Server, server::TcpIncoming};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let client = Client::from_env()?;
    let address = client.local_address().await?;
    let incoming = TcpIncoming::bind((address, 0).into())?;
    let mut registration = client.register_port("greeter", incoming.local_addr()?.port()).await?;

    let leave_service = async {
        sigterm.recv().await;
        // The server has to stop even if the cluster is unavailable.
        registration.drain().await.ok();
    };
    let (_, service) = tonic_health::server::health_reporter();
    Server::builder()
        .serve_with_incoming_shutdown(service, incoming, leave_service)
        .await?;
    registration.close().await?;
    Ok(())
}
