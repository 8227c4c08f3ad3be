//! Gives the servers host names, which resolve slowly, wrongly or not at all during a fault.
//!
//! Each process loads `tests/harness/test_resolver.c`, which reads the answers from one file.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use super::background::build_library;

/// The time in which all processes must have found each other again, once their names resolve correctly.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// The duration of a slow lookup, as when the first resolver is down.
const SLOW_LOOKUP: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameFault {
    Slow,
    Failing,
    /// Each name has the address of the next server.
    Swapped,
}

#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    pub(crate) library: PathBuf,
    file: PathBuf,
    addresses: Vec<IpAddr>,
    fault: Option<NameFault>,
}

/// Returns the name that stands for `address`.
pub(super) fn host_name(address: IpAddr) -> String {
    format!("host-{}.test", address.to_string().replace('.', "-"))
}

impl Resolver {
    /// Creates a resolver that gives the right answers for the names of `addresses`.
    pub(super) fn new(dir: &Path, addresses: Vec<IpAddr>) -> io::Result<Self> {
        let mut resolver = Self {
            library: build_library(dir, "test_resolver", include_str!("../../harness/test_resolver.c"))?,
            file: std::path::absolute(dir.join("hosts"))?,
            addresses,
            fault: None,
        };
        resolver.set_fault(None)?;
        Ok(resolver)
    }

    /// Tells the library in the process of `command` where the answers are.
    pub(super) fn configure(&self, command: &mut Command) {
        command.env("TEST_RESOLVER_FILE", &self.file);
    }

    pub(super) fn has_fault(&self) -> bool {
        self.fault.is_some()
    }

    pub(super) fn set_fault(&mut self, fault: Option<NameFault>) -> io::Result<()> {
        self.fault = fault;
        let next_addresses = self.addresses.iter().cycle().skip(1);
        let line = |(own, next): (&IpAddr, &IpAddr)| {
            let (answer, delay) = match fault {
                None => (own.to_string(), Duration::ZERO),
                Some(NameFault::Slow) => (own.to_string(), SLOW_LOOKUP),
                Some(NameFault::Failing) => ("-".to_owned(), Duration::ZERO),
                Some(NameFault::Swapped) => (next.to_string(), Duration::ZERO),
            };
            format!("{} {answer} {}\n", host_name(*own), delay.as_millis())
        };
        let text: String = self.addresses.iter().zip(next_addresses).map(line).collect();
        let partial = self.file.with_extension("partial");
        fs::write(&partial, text)?;
        fs::rename(partial, &self.file)
    }
}
