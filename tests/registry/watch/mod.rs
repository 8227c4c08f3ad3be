//! Tests the watch hub against a real registry. A watcher's view must always equal the instances that its selector
//! matched at its revision, across resumes, compactions and snapshot installs.

#![allow(clippy::print_stdout, reason = "the tests print seeds and timings")]

mod concurrent;
mod fan_out;
mod fixture;
mod property;
mod scenarios;
