//! A copy in Eureka has an instance id of its own, so that it can't replace a program's registration. Its metadata
//! marks it. Its name is its path.

use futures_util::{TryStreamExt as _, stream};
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::Eureka;
use crate::{
    agent::eureka::instance_to_eureka,
    cli::{
        failure::Failure,
        import::source::copy_host::{CONCURRENT_WRITES, COPY_TTL, CopyHost, ImportId, MARK},
    },
    model::Instance,
    mount::Mounts,
};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');

pub(super) fn recognize(instance: &Value) -> Option<(String, ImportId)> {
    let id = ImportId::parse(instance["metadata"][MARK].as_str()?)?;
    let [app, instance_id] =
        ["app", "instanceId"].map(|field| Some(utf8_percent_encode(instance[field].as_str()?, ESCAPED)));
    Some((format!("{}/{}", app?, instance_id?), id))
}

impl Eureka {
    async fn write(&self, method: Method, path: &str, json: &str) -> Result<(), Failure> {
        self.http
            .write(method, &format!("{}/{path}", self.apps_path), json)
            .await
    }
}

#[tonic::async_trait]
impl CopyHost for Eureka {
    fn render(&self, id: ImportId, instance: &Instance, _node_mounts: &Mounts) -> Vec<(String, String)> {
        let mut copy = instance_to_eureka(instance);
        copy["instanceId"] = format!("{}-roster-{id}", instance.key().id).into();
        copy["leaseInfo"] = json!({ "durationInSecs": COPY_TTL.as_secs() });
        // Eureka ignores a registration that is older than the one that it has.
        copy["lastDirtyTimestamp"] = instance.updated_at_ms.to_string().into();
        if copy["metadata"].get("@class").is_some() {
            copy["metadata"] = json!({});
        }
        copy["metadata"][MARK] = id.to_string().into();
        Vec::from_iter(recognize(&copy).map(|(name, _)| (name, json!({ "instance": copy }).to_string())))
    }

    async fn put_copy(&self, _id: ImportId, name: &str, content: &str) -> Result<bool, Failure> {
        let (app, _) = name.split_once('/').unwrap_or_default();
        self.write(Method::POST, app, content).await.map(|()| true)
    }

    async fn remove_copy(&self, _id: ImportId, name: &str) -> Result<(), Failure> {
        self.write(Method::DELETE, name, "").await
    }

    async fn renew_copies(&self, _id: ImportId, names: Vec<String>) -> Result<(), Failure> {
        let renew = |name: String| async move { self.write(Method::PUT, &name, "").await };
        stream::iter(names.into_iter().map(Ok))
            .try_for_each_concurrent(CONCURRENT_WRITES, renew)
            .await
    }
}
