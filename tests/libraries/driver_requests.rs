//! Reads a driver's requests, and prints its responses.

#![allow(clippy::print_stdout, reason = "the test reads the output")]

use std::{error::Error, time::Duration};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub(crate) async fn serve(mut answer: impl AsyncFnMut(&Request) -> Result<Value>) -> Result<()> {
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let result = answer(&Request(serde_json::from_str(&line)?)).await;
        println!(
            "{}",
            result.unwrap_or_else(|error| json!({ "error": error.to_string() }))
        );
    }
    Ok(())
}

pub(crate) struct Request(pub(crate) Value);

impl Request {
    pub(crate) fn text(&self, field: &str) -> Option<&str> {
        self.0[field].as_str()
    }

    pub(crate) fn number<T: TryFrom<u64>>(&self, field: &str) -> Option<T> {
        self.0[field].as_u64()?.try_into().ok()
    }

    pub(crate) fn duration(&self, field: &str) -> Option<Duration> {
        self.number(field).map(Duration::from_millis)
    }
}
