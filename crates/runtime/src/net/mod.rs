//! The parts that the ports of nodes and agents have in common.

pub mod allowed_hosts;
pub mod file_limit;
pub mod listen;
pub mod query;
