//! The types that all modules share: ids, names, revisions, instances, keys, leases, selectors and tokens.
//!
//! Values are validated when they are parsed, so other modules don't validate names, ranges or lengths again. Nothing
//! here depends on gRPC, clocks or I/O.

pub mod annotations;
mod author;
pub mod datacenter;
mod id;
mod instance;
mod key;
mod lease;
mod member;
mod name;
mod process;
mod rule;
mod selector;
mod shares;
mod stored_key;
mod text;
mod token;
pub mod zookeeper;

pub use author::Author;
pub use id::{ClusterId, Incarnation, LeaseId, LogIndex, NodeId, RequestId, Revision, Term};
pub use instance::{HTTPS, Instance, InstanceSpec, Marks, NODES_SERVICE, Port, Status, VERSION_KEY, ZONE_KEY};
pub use key::{InstanceKey, KeyParts, ServiceKey};
pub use lease::{LeaseInfo, LeaseMode, LeaseTime, Ttl, TtlError};
pub use member::{ADMIN_SOCKET_FILE, Member, MemberRole, Position};
pub use name::{InstanceId, NameError, Namespace, NodeName, ServiceName, TokenName};
pub use process::Process;
pub use roster_api::limits;
pub use rule::{Rule, RuleKind, RuleSpec, RuleTarget, canonical_host, split_port};
pub use selector::{Match, MatchCost, MatchField, MatchOp, Scope, Selector};
pub use shares::{Load, SplitWeights};
pub use stored_key::{KeyAttributes, KeyRange, LockHolder, StoredKey};
pub use text::{Metadata, Tags, Text};
pub use token::{Grant, LeaseOwner, Pattern, Role, SecretHash, ServicePattern, Token};
