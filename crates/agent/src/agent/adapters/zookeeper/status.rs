//! The four-letter commands, with which programs check a server.

use crate::agent::shared::context::Context;

const VERSION: &str = concat!("3.8.0-roster-", env!("CARGO_PKG_VERSION"));

pub(super) fn answer(context: &Context, command: &str) -> String {
    match (command, context.backend.snapshot()) {
        ("ruok", _) => "imok".into(),
        _ if context.config.policy.anonymous.is_none() => {
            format!("{command} is not allowed: this agent requires a token, and only answers ruok without one\n")
        }
        ("envi", _) => format!(
            "Environment:\nzookeeper.version={VERSION}\nhost.name={}\n",
            context.config.name
        ),
        ("srvr" | "stat" | "isro", Err(_)) => "This ZooKeeper instance is not currently serving requests\n".into(),
        ("isro", Ok(_)) if context.backend.are_disks_full() => "ro".into(),
        ("isro", Ok(_)) if context.backend.is_full() && context.config.keys => "ro".into(),
        ("isro", Ok(_)) => "rw".into(),
        ("srvr" | "stat", Ok(snapshot)) => {
            format!(
                "Zookeeper version: {VERSION}\nZxid: {:#x}\nMode: standalone\n",
                snapshot.revision.0
            )
        }
        _ => format!("{command} is not supported: Roster answers ruok, srvr, stat, envi and isro\n"),
    }
}
