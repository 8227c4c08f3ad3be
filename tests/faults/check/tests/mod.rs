//! Tests for the checkers, using a pair of small hand-written histories per invariant as well as generated histories.

mod fixtures;
mod generate;
mod keys;
mod mutations;
mod timing;
