//! Tests of the watch hub with a real registry. Whatever is published, resumed, compacted or replaced, the view of each
//! watcher must equal the selected part of the registry at the watcher's position.

#![allow(clippy::print_stdout, reason = "the tests print seeds and timings")]

mod concurrent;
mod fan_out;
mod property;
mod scenarios;
mod world;
