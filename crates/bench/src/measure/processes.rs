//! Reads the CPU time and the memory of server processes from `/proc/PID/stat` and `/proc/PID/status`.

use std::time::Duration;

use procfs_core::{
    FromRead as _,
    process::{Stat, Status},
};
use rustix::param::clock_ticks_per_second;

/// The server processes on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Processes(Vec<u32>);

/// The resources that processes have used so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The total user and system CPU time of all processes.
    pub cpu: Duration,
    /// The resident memory of each process in bytes, in `--server-pids` order.
    pub resident_bytes: Vec<u64>,
}

impl ResourceUsage {
    /// Returns the total resident memory of all processes, in bytes.
    pub fn total_resident_bytes(&self) -> u64 {
        self.resident_bytes.iter().sum()
    }
}

/// The resources that the servers used during the measurement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerUsage {
    /// No process ids were given.
    NotRequested,
    /// The usage could not be measured, because the run stopped during the warm-up or a process exited.
    Unknown(String),
    /// The usage at the start and at the end of the measurement.
    Known(ResourceUsage, ResourceUsage),
}

impl Processes {
    /// Creates the process list. Fails if a process doesn't exist or its `/proc` files are unreadable.
    pub fn new(ids: &[u32]) -> Result<Self, String> {
        let processes = Self(ids.to_vec());
        processes.usage()?;
        Ok(processes)
    }

    /// Returns the process ids in their original order.
    pub fn ids(&self) -> &[u32] {
        &self.0
    }

    /// Returns true if the list is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the resources that the processes have used so far. Fails if a process has exited.
    pub fn usage(&self) -> Result<ResourceUsage, String> {
        let mut usage = ResourceUsage {
            cpu: Duration::ZERO,
            resident_bytes: Vec::new(),
        };
        for id in &self.0 {
            let describe = |error| format!("process {id}: {error}");
            let stat = Stat::from_file(format!("/proc/{id}/stat")).map_err(describe)?;
            usage.cpu += Duration::from_millis((stat.utime + stat.stime) * 1_000 / clock_ticks_per_second());
            let status = Status::from_file(format!("/proc/{id}/status")).map_err(describe)?;
            // A zombie has no resident memory.
            let resident_kib = status.vmrss.ok_or_else(|| format!("process {id} has exited"))?;
            usage.resident_bytes.push(resident_kib << 10);
        }
        Ok(usage)
    }

    /// Returns the resource usage since `start`, which is an earlier result of [`Self::usage`].
    pub fn usage_since(&self, start: Option<Result<ResourceUsage, String>>) -> ServerUsage {
        if self.is_empty() {
            return ServerUsage::NotRequested;
        }
        let Some(start) = start else {
            return ServerUsage::Unknown("the run stopped during the warm-up".into());
        };
        match (start, self.usage()) {
            (Ok(start), Ok(end)) => ServerUsage::Known(start, end),
            (Err(error), _) | (_, Err(error)) => ServerUsage::Unknown(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_process_error_includes_pid() {
        let processes = Processes::new(&[std::process::id()]).expect("this process is running");
        let usage = processes.usage().expect("this process is running");
        assert!(usage.total_resident_bytes() > 0);
        // `u32::MAX` is larger than any Linux process id.
        let error = Processes::new(&[u32::MAX]).expect_err("no such process");
        assert!(error.contains("process 4294967295"), "{error}");
    }

    #[test]
    fn usage_is_unavailable_without_pids_or_start_sample() {
        assert_eq!(Processes::default().usage_since(None), ServerUsage::NotRequested);
        let processes = Processes::new(&[std::process::id()]).expect("this process is running");
        assert!(matches!(processes.usage_since(None), ServerUsage::Unknown(_)));
        let error = Some(Err("process 1 has exited".to_owned()));
        assert!(matches!(processes.usage_since(error), ServerUsage::Unknown(_)));
    }
}
