//! Writes a key under a lock, and sees the change through a watch.

#![allow(clippy::print_stdout, reason = "an example")]

use roster_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let keys = Client::from_env()?.keys();
    let mut version = keys.watch("config/version").await?;

    let lock = keys.lock("deploy").acquire().await?;
    keys.put_if("config/version", "v2", lock.fence()).await?;
    lock.release().await?;

    if let Some(entry) = version.changed().await {
        println!("{}", entry.text()?);
    }
    Ok(())
}
