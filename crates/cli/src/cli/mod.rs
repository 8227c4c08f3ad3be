//! The command-line interface, with one module per command or group of commands.
//!
//! Commands print through the `output` module, which handles closed pipes. They generally leave retries to the client
//! library, which decides what is safe to retry.
//!
//! The `failure` module defines the exit codes, and `roster --help` documents them.

mod apply;
mod auth;
pub mod bench;
mod changes;
mod check;
mod cluster;
mod cluster_summary;
pub mod command;
mod coverage;
mod datacenters;
mod drain;
mod edit;
mod etcd;
mod explain;
pub mod failure;
mod grants;
mod health;
mod history;
mod import;
pub mod instance;
mod kv;
mod lease;
mod list;
pub mod lock;
pub mod lookalikes;
mod lost;
mod members;
pub mod output;
pub mod pid_1;
mod process;
mod register;
mod registration_reporter;
mod resolve;
mod rules;
mod run;
pub mod runtime;
mod select;
pub mod session;
mod settings;
pub mod signals;
pub mod spellings;
mod split;
mod suggest;
pub mod table;
mod timeline;
pub mod values;
mod versioned_keys;
mod wait;
mod wait_flag;
mod watch;
