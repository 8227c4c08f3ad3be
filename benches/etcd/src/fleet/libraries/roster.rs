//! A program that uses `roster-client` with its default options.

use futures_util::future::join_all;
use roster_api::v1;
use roster_bench::sample_instance;
use roster_client::{Client, Discovery, Instances, Options, Registration, RegistrationState, Token};
use tokio::time::sleep;

use super::{TTL, Target};
use crate::fleet::{
    RETRY_DELAY,
    member::{INSTANCES_PER_SERVICE, Member},
};

pub(super) struct Program {
    registration: Registration,
    /// The revision of the first registration. An instance whose lease has ended gets a later one.
    created_at: i64,
    discoveries: Vec<Discovery>,
}

impl super::Program for Program {
    async fn start(target: Target, _: usize, member: Member) -> Self {
        let options = Options {
            connector: target.connector,
            token: target
                .token
                .map(|it| Token::new(&it).expect("the cluster has issued the token")),
            ..Options::default()
        };
        let client = Client::new(target.endpoints, options);
        let mut instance = sample_instance(v1::InstanceKey {
            service: member.service.clone(),
            id: member.instance.to_string(),
            ..Default::default()
        });
        instance.version = member.version.into();
        let mut registration = Registration::spawn(client.clone(), instance, Some(TTL));
        let mut state = registration.state();
        let created_at = loop {
            match create_revision(&state) {
                Some(revision) => break revision,
                None => state = registration.changed().await,
            }
        };
        let discoveries = join_all(member.views.iter().map(|view| discover(&client, &view.service))).await;
        Self {
            registration,
            created_at,
            discoveries,
        }
    }

    fn set_version(&self, version: &'static str) {
        self.registration.update(|instance| instance.version = version.into());
    }

    async fn wait_for_views(&mut self, version: &'static str) {
        let is_complete =
            |list: &Instances| list.len() == INSTANCES_PER_SERVICE && list.iter().all(|it| it.version == version);
        for discovery in &self.discoveries {
            discovery.wait_for(is_complete).await;
        }
    }

    fn has_lost_lease(&self) -> bool {
        create_revision(&self.registration.state()) != Some(self.created_at)
    }
}

async fn discover(client: &Client, service: &str) -> Discovery {
    loop {
        match client.discover(service).await {
            Ok(discovery) => return discovery,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

fn create_revision(state: &RegistrationState) -> Option<i64> {
    match state {
        RegistrationState::Registered { response, .. } => Some(response.instance.as_ref()?.create_revision),
        _ => None,
    }
}
