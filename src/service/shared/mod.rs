//! The code that the handlers of several protocols use.
//!
//! | module | contents |
//! |---|---|
//! | `paging` | pages of a list, all at one revision |
//! | `sources` | the datacenter that a list or a watch reads |
//! | `stream`, `stream_body` | the task and the queue of a response stream, and its encoding |
//! | `reads`, `watches`, `renewals`, `writes` | the rules that Roster's, etcd's and xDS's calls have in common |

pub(super) mod paging;
pub(super) mod reads;
pub(super) mod renewals;
pub(super) mod sources;
pub(super) mod stream;
pub(super) mod stream_body;
pub(super) mod watches;
pub(super) mod writes;
