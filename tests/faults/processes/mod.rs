//! Injects faults into real `roster server` processes, and checks what clients saw.
//!
//! Each node stores its data in RocksDB on its own disk. All connections between nodes, and from clients to nodes,
//! pass through proxies that can delay, block or reset them.
//!
//! | file | contents |
//! |---|---|
//! | `campaign`, `ledger` | the command and its output; the totals in `docs/faults-ledger.md` |
//! | `run_kind` | what happens to one cluster: a scenario, or random faults |
//! | `scenarios`, `custom_scenarios/` | the scenario table; scenarios that need custom code |
//! | `random` | random faults that overlap |
//! | `rollback`, `names` | disks that go back to an image; host names that resolve slowly, wrongly or not at all |
//! | `copies` | an agent and a mirror that follow the cluster through its faults |
//! | `test_run/` | one run, from starting a new cluster to collecting its history and logs |
//! | `fault_kind/` | the faults that can be injected and reverted |
//! | `server`, `cluster` | one node; three or five nodes with their disks and proxies |
//! | `network/` | the proxies |
//! | `disk` | a file system for each node, which can be frozen, filled, or made to lose unsynced data |
//! | `load_monitor` | detects whether the test machine is too busy to check time limits |
//! | `injections` | checks whether a scenario injected all of its faults |
//! | `committed_log` | reads the committed log of a stopped node |
//! | `gaps`, `results` | periods of unavailability; violations and statistics |
//!
//! The nodes die with the harness, even on `kill -9`. Disks are normally thawed and unmounted on drop; after a
//! `kill -9`, `scripts/faults` cleans them up.

mod background;
mod campaign;
mod cluster;
pub(crate) mod committed_log;
mod copies;
mod custom_scenarios;
mod disk;
mod fault_kind;
pub(crate) mod gaps;
mod injections;
pub(crate) mod ledger;
pub(crate) mod load_monitor;
mod names;
mod network;
mod random;
pub(crate) mod results;
mod rollback;
mod run_kind;
mod scenarios;
mod server;
pub(crate) mod shell;
mod test_run;

pub(crate) use campaign::{Arguments, print_line, run};
