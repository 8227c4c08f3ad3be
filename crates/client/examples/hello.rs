//! Registers port 8080 of this host as an instance of `web`, and looks it up.

#![allow(clippy::print_stdout, reason = "an example")]

use roster_client::{Balancer, Client, Policy};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let registration = client.register_port("web", 8080).await?;
    let web = Balancer::new(&client.discover("web").await?, Policy::Weighted);
    println!("http://{}/", web.pick()?);
    registration.close().await?;
    Ok(())
}
