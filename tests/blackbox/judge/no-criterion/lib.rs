//! An empty crate that saves the build of criterion and its dependencies.
