//! The clients' connections, and the limits on the resources that they hold.

pub(super) mod budgets;
pub(super) mod client_tls;
pub(super) mod connection;
pub(super) mod memory;
pub(super) mod shared_body;
pub(super) mod stream;
