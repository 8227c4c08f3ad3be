//! Validates changes to the access rules, and converts tokens and grants to and from protobuf.

use std::{sync::Arc, time::Duration};

use super::{
    DecodeError, FieldErrors,
    field::{Path, Validator},
    internal::{LeaseOwnerItem, TokenCutoffItem, TokenItem, snapshot_item::Item},
    time::{duration_to_proto, timestamp_to_proto, whole_ms},
    v1::{self, grant::Target},
};
use crate::{
    model::{
        Grant, Pattern, Revision, Role, SecretHash, ServicePattern, Token, TokenName,
        limits::{GRANTS_MAX, KEY_MAX_BYTES, TOKEN_LIFETIME_RANGE_MS, TOKEN_LOOKUPS_MAX, TOKENS_MAX},
    },
    registry::{AccessChange, AccessItem, TokenCutoff},
};

pub fn role_to_proto(role: Option<Role>) -> v1::grant::Role {
    match role {
        None => v1::grant::Role::None,
        Some(Role::Read) => v1::grant::Role::Read,
        Some(Role::Write) => v1::grant::Role::Write,
        Some(Role::Admin) => v1::grant::Role::Admin,
    }
}

pub fn grant_to_proto(grant: &Grant) -> v1::Grant {
    v1::Grant {
        role: role_to_proto(Some(grant.role())).into(),
        target: match grant {
            Grant::Services(_, pattern) => Some(Target::Services(pattern.to_string())),
            Grant::Keys(_, pattern) => Some(Target::Keys(pattern.to_string())),
            Grant::Admin | Grant::Backups => None,
        },
        backups: *grant == Grant::Backups,
    }
}

/// Returns `None` if the grant is invalid, or of a kind that this version doesn't know.
pub fn grant_from_proto(grant: &v1::Grant) -> Option<Grant> {
    Validator::run_without_api_limits(|validator| validator.grant(&Path::Root, grant.clone())).ok()
}

/// Validates the hashes of a LookUpTokens request.
pub fn secret_hashes_from_proto(hashes: Vec<Vec<u8>>) -> Result<Vec<SecretHash>, FieldErrors> {
    let path = Path::Root.field("secret_hashes");
    Validator::run(|validator| validator.list(&path, hashes, TOKEN_LOOKUPS_MAX, Validator::secret_hash))
}

/// Validates the names of a GetTokenCutoffs request.
pub fn token_names_from_proto(names: Vec<String>) -> Result<Vec<TokenName>, FieldErrors> {
    let parse = |validator: &mut Validator, path: &Path<'_>, name: String| {
        validator.ok_or_reject(path, TokenName::parse(&name))
    };
    Validator::run(|validator| validator.list(&Path::Root.field("names"), names, TOKENS_MAX, parse))
}

pub fn token_to_proto(token: &Token) -> v1::Token {
    v1::Token {
        name: token.name.to_string(),
        grants: token.grants.iter().map(grant_to_proto).collect(),
        created_at: Some(timestamp_to_proto(token.created_at_ms)),
        expires_at: token.expires_at_ms().map(timestamp_to_proto),
    }
}

/// Generates a token. Returns its secret and the CreateToken request to send.
pub fn new_token(name: TokenName, grants: Vec<Grant>, random: [u8; 32]) -> (String, v1::CreateTokenRequest) {
    let secret = Token::format_secret(&name, random);
    let token = Token {
        name,
        secret_hash: SecretHash::of(secret.as_bytes()),
        grants,
        created_at_ms: 0,
        valid_for_ms: None,
    };
    (secret, create_token_request(&token))
}

fn create_token_request(token: &Token) -> v1::CreateTokenRequest {
    v1::CreateTokenRequest {
        name: token.name.to_string(),
        grants: token.grants.iter().map(grant_to_proto).collect(),
        secret_hash: token.secret_hash.0.into(),
        request_id: String::new(),
        valid_for: token.valid_for_ms.map(Duration::from_millis).map(duration_to_proto),
    }
}

pub(super) fn item_to_proto(item: &AccessItem) -> Item {
    match item {
        AccessItem::Anonymous(role) => Item::AnonymousAccess(role_to_proto(*role).into()),
        AccessItem::AnonymousGrants(grants) => Item::AnonymousGrants(v1::SetAnonymousAccessRequest {
            role: v1::grant::Role::None.into(),
            grants: grants.iter().map(grant_to_proto).collect(),
            request_id: String::new(),
        }),
        AccessItem::Token(token) => Item::Token(TokenItem {
            token: Some(create_token_request(token)),
            created_at_ms: token.created_at_ms,
        }),
        AccessItem::Cutoff(name, TokenCutoff { revoked_at, reused_at }) => Item::TokenCutoff(TokenCutoffItem {
            name: name.to_string(),
            revoked_at: revoked_at.0,
            reused_at: reused_at.map(|revision| revision.0),
        }),
        AccessItem::LeaseOwner(id, owner) => Item::LeaseOwner(LeaseOwnerItem {
            lease_id: id.0,
            owner: owner.0,
        }),
    }
}

pub(super) fn anonymous_item_from_proto(role: i32) -> Result<AccessItem, DecodeError> {
    let role = Validator::run(|validator| validator.role(&Path::Root.field("anonymous_access"), role))?;
    Ok(AccessItem::Anonymous(role))
}

pub(super) fn anonymous_grants_from_proto(item: v1::SetAnonymousAccessRequest) -> Result<AccessItem, DecodeError> {
    let grants = Validator::run_without_api_limits(|validator| validator.anonymous_grants(item.grants))?;
    Ok(AccessItem::AnonymousGrants(grants))
}

pub(super) fn token_item_from_proto(TokenItem { token, created_at_ms }: TokenItem) -> Result<AccessItem, DecodeError> {
    let token = Validator::run_without_api_limits(|validator| {
        let request = validator.required(&Path::Root.field("token"), token)?;
        validator.token(request)
    })?;
    Ok(AccessItem::Token(Arc::new(Token { created_at_ms, ..token })))
}

pub(super) fn cutoff_item_from_proto(item: &TokenCutoffItem) -> Result<AccessItem, DecodeError> {
    let TokenCutoffItem {
        name,
        revoked_at,
        reused_at,
    } = item;
    let name = Validator::run(|validator| validator.token_name(name))?;
    let cutoff = TokenCutoff {
        revoked_at: Revision(*revoked_at),
        reused_at: reused_at.map(Revision),
    };
    Ok(AccessItem::Cutoff(name, cutoff))
}

impl Validator {
    /// Validates a CreateToken request. `created_at_ms` is left at 0 for the state machine to set.
    pub(super) fn token(&mut self, request: v1::CreateTokenRequest) -> Option<Token> {
        let v1::CreateTokenRequest {
            name,
            grants,
            secret_hash,
            request_id: _,
            valid_for,
        } = request;
        let name = self.token_name(&name);
        let grants = self.list(&Path::Root.field("grants"), grants, GRANTS_MAX, Self::grant);
        let secret_hash = self.secret_hash(&Path::Root.field("secret_hash"), secret_hash);
        let valid_for_ms = match valid_for {
            Some(duration) => Some(self.lifetime_ms(duration)?),
            None => None,
        };
        Some(Token {
            name: name?,
            secret_hash: secret_hash?,
            grants: grants?,
            created_at_ms: 0,
            valid_for_ms,
        })
    }

    pub(super) fn token_update(&mut self, request: v1::UpdateTokenRequest) -> Option<AccessChange> {
        let name = self.token_name(&request.name);
        let mut list =
            |field, grants| -> Option<Vec<_>> { self.list(&Path::Root.field(field), grants, GRANTS_MAX, Self::grant) };
        let (grants, expected) = (
            list("grants", request.grants),
            list("expected_grants", request.expected_grants),
        );
        Some(AccessChange::UpdateToken {
            name: name?,
            grants: grants?.into(),
            expected: expected?.into(),
        })
    }

    pub(super) fn anonymous_access(&mut self, request: v1::SetAnonymousAccessRequest) -> Option<AccessChange> {
        match self.role(&Path::Root.field("role"), request.role)? {
            role if request.grants.is_empty() => Some(AccessChange::SetAnonymous(role)),
            None => self
                .anonymous_grants(request.grants)
                .map(AccessChange::SetAnonymousGrants),
            Some(_) => self.reject(&Path::Root.field("grants"), "must be empty unless the role is NONE"),
        }
    }

    /// Callers without a token can't be told apart, so none of them could own the lease that a write may need.
    fn anonymous_grants(&mut self, grants: Vec<v1::Grant>) -> Option<Arc<[Grant]>> {
        let read_grant = |validator: &mut Self, path: &Path<'_>, grant| match validator.grant(path, grant)? {
            grant @ (Grant::Services(Role::Read, _) | Grant::Keys(Role::Read, _)) => Some(grant),
            _ => validator.reject(path, "must have the role READ, for services or keys"),
        };
        let grants: Vec<_> = self.list(&Path::Root.field("grants"), grants, GRANTS_MAX, read_grant)?;
        Some(grants.into())
    }

    fn secret_hash(&mut self, path: &Path<'_>, bytes: Vec<u8>) -> Option<SecretHash> {
        self.ok_or_reject(
            path,
            bytes.try_into().map(SecretHash).map_err(|_| "must be 32 bytes long"),
        )
    }

    fn lifetime_ms(&mut self, duration: prost_types::Duration) -> Option<u64> {
        let ms = whole_ms(duration)
            .ok()
            .filter(|ms| TOKEN_LIFETIME_RANGE_MS.contains(ms));
        let ms = ms.ok_or("must be from 1 s to 36500 days, in whole milliseconds");
        self.ok_or_reject(&Path::Root.field("valid_for"), ms)
    }

    pub(super) fn token_name(&mut self, name: &str) -> Option<TokenName> {
        self.ok_or_reject(&Path::Root.field("name"), TokenName::parse(name))
    }

    /// Validates a role. The inner option is `None` for NONE.
    pub(super) fn role(&mut self, path: &Path<'_>, role: i32) -> Option<Option<Role>> {
        match self.enum_value(path, role)? {
            v1::grant::Role::Unspecified => self.reject(path, "must be set"),
            v1::grant::Role::None => Some(None),
            v1::grant::Role::Read => Some(Some(Role::Read)),
            v1::grant::Role::Write => Some(Some(Role::Write)),
            v1::grant::Role::Admin => Some(Some(Role::Admin)),
        }
    }

    fn grant(&mut self, path: &Path<'_>, v1::Grant { role, target, backups }: v1::Grant) -> Option<Grant> {
        match (self.role(&path.field("role"), role)?, target) {
            (Some(Role::Read), None) if backups => Some(Grant::Backups),
            _ if backups => self.reject(&path.field("backups"), "needs the role READ, and no target"),
            (None, _) => self.reject(&path.field("role"), "must be READ, WRITE or ADMIN"),
            (Some(Role::Admin), None) => Some(Grant::Admin),
            (Some(Role::Admin), Some(_)) => self.reject(&path.field("target"), "must be unset for ADMIN"),
            (Some(_), None) => self.reject(&path.field("target"), "must be services or keys"),
            (Some(role), Some(Target::Services(text))) => {
                let pattern = self.ok_or_reject(&path.field("services"), ServicePattern::parse(&text))?;
                Some(Grant::Services(role, pattern))
            }
            (Some(role), Some(Target::Keys(text))) => {
                let path = path.field("keys");
                let text = self.text(&path, text, KEY_MAX_BYTES)?;
                Some(Grant::Keys(role, self.ok_or_reject(&path, Pattern::parse(&text))?))
            }
        }
    }
}
