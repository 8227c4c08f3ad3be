//! Tests for the checkers, using a pair of small hand-written histories per invariant as well as generated histories.

mod broken;
mod files;
mod generate;
mod timing;
