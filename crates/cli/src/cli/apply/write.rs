//! Makes the changes. Each depends on its object being as it was read.

use roster_api::v1::{self, register_request::Hold, rule_target::Kind};
use roster_client::Client;

use super::{
    cluster::{instance_key, read_one},
    object::{Change, Content, Found, Id},
    secrets::Secrets,
};
use crate::{
    cli::{failure::Failure, kv::batch, register::register_past_tombstone, session::Session, settings},
    model::{InstanceSpec, SecretHash, Token},
    wire::{command::WriteRequest, etcd::PutRequest, instance::spec_to_proto},
};

pub(super) fn split_target(id: &Id) -> v1::RuleTarget {
    let Id::Split(namespace, service) = id.clone() else {
        return v1::RuleTarget::default();
    };
    v1::RuleTarget {
        namespace,
        service,
        all_namespaces: false,
        kind: Some(Kind::Split(true)),
    }
}

pub(super) fn key_writes(changes: &[Change]) -> Vec<batch::Write> {
    let write = |change: &Change| {
        let Id::Key(key) = &change.id else { return None };
        let put = |value: &Vec<u8>| PutRequest {
            key: key.clone().into(),
            value: value.clone(),
            ..Default::default()
        };
        Some(match &change.after {
            Some(Content::Key(value)) => batch::Write::put(put(value), change.mod_revision()),
            _ => batch::Write::delete(key.as_bytes(), change.mod_revision()),
        })
    };
    changes.iter().filter_map(write).collect()
}

/// Returns `None` for a key. The request for a new token has a stand-in for its secret.
pub(super) fn request_of(change: &Change) -> Option<WriteRequest> {
    let (id, request_id) = (&change.id, String::new());
    let before = change.before.as_ref().map(|it| &it.content);
    Some(match (id, change.after.clone()) {
        (Id::Setting(name), after) => {
            let settings = match after {
                Some(Content::Setting(setting)) => Some(*setting),
                _ => settings::parse_one(name, "off").ok(),
            };
            WriteRequest::ChangeSettings(v1::ChangeSettingsRequest { settings, request_id })
        }
        (_, Some(Content::Instance(spec))) => WriteRequest::Register(v1::RegisterRequest {
            instance: Some(spec_to_proto(&with_state_of(*spec, before))),
            hold: Some(Hold::Permanent(true)),
            expected_mod_revision: Some(change.mod_revision()),
            request_id,
        }),
        (Id::Instance(..), None) => WriteRequest::Deregister(v1::DeregisterRequest {
            key: instance_key(id),
            expected_mod_revision: Some(change.mod_revision()),
            ..Default::default()
        }),
        (_, Some(Content::Split(shares))) => WriteRequest::SetRule(v1::SetRuleRequest {
            rule: Some(v1::Rule {
                target: Some(split_target(id)),
                shares,
                ..Default::default()
            }),
            force: true,
            expected_revision: Some(change.mod_revision()),
            request_id,
        }),
        (Id::Split(..), None) => WriteRequest::ClearRule(v1::ClearRuleRequest {
            target: Some(split_target(id)),
            expected_revision: Some(change.mod_revision()),
            request_id,
        }),
        (Id::Token(name), after) => token_request(name.clone(), before, after),
        _ => return None,
    })
}

/// The files say nothing about the status, which an operator may have set.
fn with_state_of(mut spec: InstanceSpec, before: Option<&Content>) -> InstanceSpec {
    if let Some(Content::Instance(before)) = before {
        (spec.status, spec.incarnation) = (before.status, before.incarnation);
    }
    spec
}

fn token_request(name: String, before: Option<&Content>, after: Option<Content>) -> WriteRequest {
    match (before, after) {
        (Some(Content::Token(before)), Some(Content::Token(grants))) => {
            WriteRequest::UpdateToken(v1::UpdateTokenRequest {
                name,
                grants,
                expected_grants: before.clone(),
                ..Default::default()
            })
        }
        (_, Some(Content::Token(grants))) => WriteRequest::CreateToken(v1::CreateTokenRequest {
            name,
            grants,
            secret_hash: SecretHash::of(b"").0.into(),
            ..Default::default()
        }),
        _ => WriteRequest::RevokeToken(name.as_str().into()),
    }
}

pub(super) async fn run(session: &mut Session, changes: &[Change], secrets: &Secrets) -> Result<(), Failure> {
    for group in changes.chunk_by(|a, b| matches!((&a.id, &b.id), (Id::Key(_), Id::Key(_)))) {
        if matches!(group[0].id, Id::Key(_)) {
            batch::write_all(session, &key_writes(group), "run").await?;
            continue;
        }
        let result = send(session, &group[0], secrets).await;
        let note = format!("stopped at the {}; the next run goes on from there", group[0].id);
        result.inspect_err(|_| session.output.print_note(&note))?;
    }
    Ok(())
}

/// Reads the object again. The call for settings takes no condition, and our own changes may have given an
/// instance another revision, by changing the effect of a split.
async fn refresh(client: &Client, Change { id, before, after }: &Change) -> Result<Change, Failure> {
    let current = match id {
        Id::Token(_) => before.clone(),
        _ => read_one(client, id).await?,
    };
    let state = |found: &Found| (found.text.clone(), found.created, found.has_lease);
    if current.as_ref().map(state) != before.as_ref().map(state) {
        return Err(Failure::Other(format!("somebody else has changed the {id}")));
    }
    Ok(Change {
        id: id.clone(),
        before: current,
        after: after.clone(),
    })
}

async fn send(session: &mut Session, change: &Change, secrets: &Secrets) -> Result<(), Failure> {
    let client = &session.client;
    let request = request_of(&refresh(client, change).await?).expect("only a key has no request");
    match request {
        WriteRequest::ChangeSettings(it) => drop(client.change_settings(it.settings.unwrap_or_default()).await?),
        WriteRequest::Register(it) if change.before.is_none() => drop(register_past_tombstone(client, it).await?),
        WriteRequest::Register(it) => drop(client.register(it).await?),
        WriteRequest::Deregister(it) => drop(client.deregister(it).await?),
        WriteRequest::SetRule(it) => drop(client.set_rule(it).await?),
        WriteRequest::ClearRule(it) => drop(client.clear_rule(it).await?),
        WriteRequest::UpdateToken(it) => drop(client.update_token(it).await?),
        WriteRequest::RevokeToken(it) => drop(client.revoke_token(it).await?),
        WriteRequest::CreateToken(mut request) => {
            let name = request.name.clone();
            let secret = Token::format_secret(&name.parse().expect("the name has been checked"), rand::random());
            request.secret_hash = SecretHash::of(secret.as_bytes()).0.into();
            secrets.begin(&name, &secret)?;
            client.create_token(request).await?;
            let note = format!("the secret of {name} is in {}", secrets.finish(&name)?.display());
            session.output.print_note(&note);
        }
        _ => unreachable!("no change has another request"),
    }
    Ok(())
}
