//! Compiles the Rust example of release 21ca797e with today's library, and runs it against a node.

#![cfg(feature = "server")]
#![allow(clippy::print_stdout, reason = "the example prints its result")]

use std::{
    env,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
};

include!("../releases/programs/21ca797e/hello.rs.txt");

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
fn hello_of_21ca797e_finds_its_instance() -> Result<(), Box<dyn std::error::Error>> {
    if env::var_os(CHILD_VARIABLE).is_some() {
        return main();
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
        .args(["--nocapture", "hello_of_21ca797e_finds_its_instance"])
        .env_clear()
        .env(CHILD_VARIABLE, "1")
        .env("ROSTER_ENDPOINTS", endpoints)
        .output()?;
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout)?;
    assert!(printed.contains("http://127.0.0.1:8080/\n"), "{printed}");
    Ok(())
}
