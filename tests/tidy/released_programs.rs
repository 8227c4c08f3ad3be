//! Compiles the Rust examples of the releases with today's library, and runs them against a node.

#![cfg(feature = "server")]
#![allow(clippy::print_stdout, reason = "the examples print their results")]

use std::{
    env,
    error::Error,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

type Program = fn() -> Result<(), Box<dyn Error>>;

mod hello {
    include!("../releases/programs/21ca797e/hello.rs.txt");
    pub(super) const MAIN: super::Program = main;
}

mod keys {
    include!("../releases/programs/18740b0c/keys.rs.txt");
    pub(super) const MAIN: super::Program = main;
}

/// Makes the test run the example, which needs its own process because it reads the environment.
const CHILD_VARIABLE: &str = "RUN_RELEASED_PROGRAM";

/// A node that runs until it is dropped.
struct DevNode(Child);

impl Drop for DevNode {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn hello_of_21ca797e_finds_its_instance() -> Result<(), Box<dyn Error>> {
    assert_prints("hello_of_21ca797e", hello::MAIN, "http://127.0.0.1:8080/\n")
}

#[test]
fn keys_of_18740b0c_sees_its_write() -> Result<(), Box<dyn Error>> {
    assert_prints("keys_of_18740b0c", keys::MAIN, "v2\n")
}

/// Starts a node, and runs the test with this prefix again in a child process, where it calls `program`.
fn assert_prints(test: &str, program: Program, expected: &str) -> Result<(), Box<dyn Error>> {
    if env::var_os(CHILD_VARIABLE).is_some() {
        return program();
    }
    let data = tempfile::tempdir()?;
    let mut node = Command::new(env!("CARGO_BIN_EXE_roster"))
        .args(["dev", "--port", "0", "--data-dir"])
        .arg(data.path())
        .env_clear()
        .stdout(Stdio::piped())
        .spawn()
        .map(DevNode)?;
    let mut assignment = String::new();
    BufReader::new(node.0.stdout.as_mut().expect("stdout is piped")).read_line(&mut assignment)?;
    let (_, endpoints) = assignment.trim().split_once('=').ok_or("the node didn't start")?;

    let output = Command::new(env::current_exe()?)
        .args(["--nocapture", test])
        .env_clear()
        .env(CHILD_VARIABLE, "1")
        .env("ROSTER_ENDPOINTS", endpoints)
        .output()?;
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout)?;
    assert!(printed.contains(expected), "{printed}");
    Ok(())
}
