//! The tests that call nodes over sockets. They are one binary, so that their common code is compiled and linked once.

mod client;
#[cfg(feature = "server")]
mod cluster;
#[cfg(feature = "server")]
mod service;
