//! A copy in ZooKeeper is the node that a mount gives the instance. It is persistent, so that it outlives the import's
//! session. An extra entry in its ACL marks it, because readers parse all of its data. Otherwise, each node
//! that the import creates has the ACL of its parent.

use super::{
    Zookeeper,
    client::Client,
    wire::{Acl, Write},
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
        let acl = &create_parents(client, path).await?.marked(id, data);
        return client.write(path, Write::Create { data, acl }).await;
    };
    if node.copy_of() != Some(id) {
        return Ok(false);
    }
    let inherited = create_parents(client, path).await?;
    let (old, version) = (node.data.as_deref().unwrap_or_default(), node.stat.version);
    if old == data && node.acl.for_child().as_ref() == Some(&inherited) {
        return Ok(true);
    }
    // The node must be recognized before and after the second write.
    let set_acl = Write::SetAcl {
        acl: &inherited.marked(id, old).marked(id, data),
        version: node.stat.aversion,
    };
    let update =
        async { Ok(client.write(path, set_acl).await? && client.write(path, Write::SetData { data, version }).await?) };
    match update.await {
        // The parent's ACL lets the import create and delete nodes, but not change them.
        Err(Failure::Other(_)) => {
            let acl = &inherited.marked(id, data);
            Ok(client.write(path, Write::Delete { version }).await?
                && client.write(path, Write::Create { data, acl }).await?)
        }
        result => result,
    }
}

/// Creates the missing ancestors of a node, and returns the ACL that the node inherits.
async fn create_parents(client: &mut Client, path: &str) -> Result<Acl, Failure> {
    let mut missing = Vec::new();
    for (end, _) in path.rmatch_indices('/') {
        let ancestor = &path[..end.max(1)];
        let Some(node) = client.read(vec![ancestor.into()]).await?.pop() else {
            missing.push(ancestor);
            continue;
        };
        let acl = node.acl.for_child().ok_or_else(|| {
            Failure::Other(format!(
                "ZooKeeper hides the ACL of {ancestor:?}, which a copy must inherit: --source-user needs the \
                 permission ADMIN on that node"
            ))
        })?;
        for parent in missing.into_iter().rev() {
            // Another write has just created it, possibly with another ACL.
            if !client.write(parent, Write::Create { data: b"", acl: &acl }).await? {
                return Box::pin(create_parents(client, path)).await;
            }
        }
        return Ok(acl);
    }
    Err(Failure::Unavailable("ZooKeeper has no root node".into()))
}
