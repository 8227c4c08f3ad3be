//! Reads the CPU time and the memory of server processes from `/proc/PID/stat` and `/proc/PID/status`.

use std::{fs, time::Duration};

/// The unit of CPU times in `/proc` (`1 / USER_HZ`). It is 10 ms on all current Linux architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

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
            let read = |file: &str| {
                fs::read_to_string(format!("/proc/{id}/{file}")).map_err(|error| format!("process {id}: {error}"))
            };
            let stat = parse_cpu_time(&read("stat")?);
            usage.cpu += stat.ok_or_else(|| format!("process {id}: /proc/{id}/stat has no CPU times"))?;
            let status = parse_resident_bytes(&read("status")?);
            usage
                .resident_bytes
                .push(status.ok_or_else(|| format!("process {id} has exited"))?);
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

/// Parses the CPU time from `/proc/PID/stat`, where fields 14 and 15 are the user and system ticks. The process name in
/// field 2 may contain spaces and parentheses, so fields are counted from the last closing parenthesis.
fn parse_cpu_time(stat: &str) -> Option<Duration> {
    let (_, fields) = stat.rsplit_once(") ")?;
    let mut ticks = fields.split_ascii_whitespace().skip(11);
    let user: u32 = ticks.next()?.parse().ok()?;
    let system: u32 = ticks.next()?.parse().ok()?;
    Some(CLOCK_TICK * user + CLOCK_TICK * system)
}

/// Parses the `VmRSS` line of `/proc/PID/status`. Returns `None` for a zombie process, which has no such line.
fn parse_resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kilobytes.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_parsing_handles_any_process_name() {
        let rest = "S 1 2 3 4 5 4194304 100 200 300 400 250 150 7 8 20 0 9 0 100";
        for name in ["roster", "a) b", "((", "1 2 3"] {
            let stat = format!("4711 ({name}) {rest}");
            assert_eq!(parse_cpu_time(&stat), Some(Duration::from_secs(4)), "{name}");
        }
        assert_eq!(parse_cpu_time("4711 (roster) S 1 2 3"), None);
        assert_eq!(parse_cpu_time(""), None);
    }

    #[test]
    fn zombie_has_no_resident_memory() {
        let status = "Name:\troster\nVmPeak:\t  900 kB\nVmRSS:\t    1234 kB\nThreads:\t4\n";
        assert_eq!(parse_resident_bytes(status), Some(1_234 * 1_024));
        assert_eq!(parse_resident_bytes("Name:\troster\nState:\tZ (zombie)\n"), None);
        assert_eq!(parse_resident_bytes("VmRSS:\tinvalid kB\n"), None);
    }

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
