//! A copy in ZooKeeper is the node that a mount gives the instance. It is persistent, so that it outlives the import's
//! session. An extra entry in its ACL marks it, because readers parse all of its data.

use super::{
    Zookeeper,
    client::{Client, copy_mark},
    wire::Write,
};
use crate::{
    cli::{
        failure::Failure,
        import::source::copy_host::{CopyHost, ImportId},
    },
    model::Instance,
    mount::{Adapter, Mounts},
};

#[tonic::async_trait]
impl CopyHost for Zookeeper {
    fn render(&self, _id: ImportId, instance: &Instance, _node_mounts: &Mounts) -> Vec<(String, String)> {
        let mounts = self.mounts.for_adapter(Adapter::Zookeeper);
        let nodes = mounts.filter_map(|mount| Some((mount.path_of(&instance.spec)?, mount.value_of(instance))));
        nodes.filter(|(path, _)| self.is_selected(path)).collect()
    }

    async fn put_copy(&self, id: ImportId, name: &str, content: &str) -> Result<bool, Failure> {
        let mut client = self.connect().await?;
        let is_written = put(&mut client, id, name, content.as_bytes()).await?;
        self.release(client);
        Ok(is_written)
    }

    async fn remove_copy(&self, id: ImportId, name: &str) -> Result<(), Failure> {
        let mut client = self.connect().await?;
        if let Some(node) = client
            .read(vec![name.into()])
            .await?
            .pop()
            .filter(|it| it.copy_of() == Some(id))
        {
            client
                .write(
                    name,
                    Write::Delete {
                        version: node.stat.version,
                    },
                )
                .await?;
        }
        self.release(client);
        Ok(())
    }
}

async fn put(client: &mut Client, id: ImportId, path: &str, data: &[u8]) -> Result<bool, Failure> {
    let Some(node) = client.read(vec![path.into()]).await?.pop() else {
        return create(client, id, path, data).await;
    };
    let (old, is_own) = (node.data.as_deref().unwrap_or_default(), node.copy_of() == Some(id));
    if !is_own || old == data {
        return Ok(is_own);
    }
    // The node must be recognized before and after the second write.
    let users = &[copy_mark(id, old), copy_mark(id, data)];
    Ok(client
        .write(
            path,
            Write::SetAcl {
                users,
                version: node.stat.aversion,
            },
        )
        .await?
        && client
            .write(
                path,
                Write::SetData {
                    data,
                    version: node.stat.version,
                },
            )
            .await?)
}

async fn create(client: &mut Client, id: ImportId, path: &str, data: &[u8]) -> Result<bool, Failure> {
    let users = &[copy_mark(id, data)];
    if client.write(path, Write::Create { data, users }).await? {
        return Ok(true);
    }
    for (end, _) in path.match_indices('/').skip(1) {
        // An ACL may deny the creation of a parent that exists.
        if client.read(vec![path[..end].into()]).await?.is_empty() {
            client
                .write(&path[..end], Write::Create { data: b"", users: &[] })
                .await?;
        }
    }
    client.write(path, Write::Create { data, users }).await
}
