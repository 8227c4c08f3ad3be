//! Finds out how much memory this process may use.

use std::{fs, path::Path};

use procfs_core::{FromRead as _, Meminfo};

/// Returns the size of the machine's memory, or the limit of the process's container or systemd unit if that is lower.
pub fn available_bytes() -> Option<u64> {
    let physical = Meminfo::from_file("/proc/meminfo").ok()?.mem_total;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let allowed = cgroup_limit(Path::new("/sys/fs/cgroup"), &groups);
    Some(physical.min(allowed.unwrap_or(u64::MAX)))
}

/// Returns the lowest memory limit of the process's control group and its ancestors, in either version of cgroups.
/// `groups` is the content of `/proc/self/cgroup`.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (mount, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |group: &Path| {
            fs::read_to_string(mount.join(group).join(file))
                .ok()?
                .trim()
                .parse()
                .ok()
        };
        Path::new(group.trim_start_matches('/'))
            .ancestors()
            .filter_map(read)
            .min()
    };
    groups.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_groups_counts() {
        let root = tempfile::tempdir().unwrap();
        for (path, limit) in [
            ("system.slice/memory.max", "3000\n"),
            ("system.slice/roster.service/memory.max", "max\n"),
            ("other/memory.max", "1000\n"),
            // A container sees its own group at the root, under the name that the host gave it.
            ("memory/memory.limit_in_bytes", "2000\n"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        let limit = |groups| cgroup_limit(root.path(), groups);
        assert_eq!(limit("0::/system.slice/roster.service\n"), Some(3_000));
        assert_eq!(limit("5:cpu:/other\n4:memory:/docker/1f\n"), Some(2_000));
        assert_eq!(limit("0::/\n"), None);
        assert_eq!(limit(""), None);
    }
}
