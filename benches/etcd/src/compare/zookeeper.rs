//! Configures the servers of Debian's ZooKeeper, and asks them for their state.

use std::fs;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::system::ExtraAddresses;
use crate::{error::Error, harness};

const JARS: [&str; 3] = ["zookeeper", "zookeeper-jute", "slf4j-nop"];

/// Writes the files of the server `index`, and returns the arguments for `java`. The server has the timings of the
/// sample configuration, and accepts any number of connections from one address.
pub(super) fn prepare(
    index: usize,
    members: &[harness::Node],
    addresses: &[ExtraAddresses],
) -> Result<Vec<String>, Error> {
    let (directory, client) = (&members[index].data_dir, addresses[index].client);
    let mut config = format!(
        "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nclientPortListenBacklog=1024\n\
         admin.enableServer=false\ndataDir={}\nclientPortAddress={}\nclientPort={}\n",
        directory.display(),
        client.ip(),
        client.port(),
    );
    for (id, (member, extra)) in (1..).zip(members.iter().zip(addresses)) {
        config += &format!("server.{id}={}:{}\n", member.addresses.peer, extra.gossip.port());
    }
    fs::create_dir_all(directory)?;
    fs::write(directory.join("myid"), (index + 1).to_string())?;
    fs::write(directory.join("zoo.cfg"), config)?;
    Ok(vec![
        "-cp".into(),
        JARS.map(|name| format!("/usr/share/java/{name}.jar")).join(":"),
        "org.apache.zookeeper.server.quorum.QuorumPeerMain".into(),
        directory.join("zoo.cfg").display().to_string(),
    ])
}

/// Returns `leader` or `follower`, for example. Fails unless the server serves requests.
pub(super) async fn mode(address: &str) -> Result<String, Error> {
    let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
    stream.write_all(b"srvr").await?;
    stream.read_to_string(&mut response).await?;
    let mode = response.lines().find_map(|line| line.strip_prefix("Mode: "));
    Ok(mode.ok_or(response.trim())?.into())
}
