//! A client of a fleet that uses Consul's API: one registration and five blocking queries. Each query needs its own
//! connection.

use futures_util::future::try_join_all;
use roster_bench::measure::CallError;

use super::{
    Watches,
    member::{INSTANCES_PER_SERVICE, Member},
};
use crate::http::Connection;

pub(super) async fn join(address: &str, member: &mut Member) -> Result<Watches, CallError> {
    if !member.is_registered {
        let mut connection = Connection::open(address).await?;
        connection
            .register_in_consul(&member.service, member.instance, member.version)
            .await?;
        member.is_registered = true;
    }
    let views = member.views.iter();
    let connections = try_join_all(views.map(|view| follow(address, &view.service, member.version))).await?;
    Ok(Box::pin(async move {
        try_join_all(connections.into_iter().map(Follower::run)).await.ok();
    }))
}

/// A connection that repeats a blocking query.
struct Follower {
    connection: Connection,
    service: String,
    index: u64,
}

/// Queries a service until all its instances have `version`.
async fn follow(address: &str, service: &str, version: &str) -> Result<Follower, CallError> {
    let (mut connection, mut index) = (Connection::open(address).await?, 0);
    loop {
        let response = connection.query_health(service, index).await?;
        index = response.index;
        if response.count_version(version) == INSTANCES_PER_SERVICE {
            return Ok(Follower {
                connection,
                service: service.into(),
                index,
            });
        }
    }
}

impl Follower {
    async fn run(mut self) -> Result<(), CallError> {
        loop {
            self.index = self.connection.query_health(&self.service, self.index).await?.index;
        }
    }
}
