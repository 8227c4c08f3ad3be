//! Calls the instances of `greeter` through a generated client.

#![allow(clippy::print_stdout, reason = "an example")]

use roster_client::{Client, Policy, ServiceChannel};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let greeters = Client::from_env()?.discover("greeter").await?;
    let mut health = HealthClient::new(ServiceChannel::new(&greeters, Policy::LeastLoad));
    let response = health.check(HealthCheckRequest::default()).await?;
    println!("{:?}", response.into_inner().status());
    Ok(())
}
