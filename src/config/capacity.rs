//! Derives the default limits on connections and watches from the memory that the node may use.

use roster_runtime::memory;

use super::{ConfigError, check_range};
use crate::model::limits::WATCHES_PER_NODE_MAX;

/// The default limit on connections never falls below this, just as that on watches stays at [`WATCHES_PER_NODE_MAX`].
const CONNECTIONS_MIN: usize = 20_000;
/// Event streams may take half of the connections, and a token half of those.
const CONNECTIONS_SETTING_MIN: usize = 4;
const CONNECTIONS_MAX: usize = 1_000_000;
const WATCHES_MAX: usize = 10_000_000;
const MEMORY_PER_CONNECTION: u64 = 128 << 10;
const MEMORY_PER_WATCH: u64 = 32 << 10;

/// The number of connections and watches that a node accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) connections: usize,
    pub(crate) watches: usize,
}

impl Capacity {
    /// Checks the settings, and derives those that are missing.
    pub(super) fn new(connections: Option<usize>, watches: Option<usize>) -> Result<Self, ConfigError> {
        let default = Self::for_memory(memory::available_bytes().unwrap_or(0));
        let connections = check_range(
            "client-connections",
            connections,
            CONNECTIONS_SETTING_MIN..=CONNECTIONS_MAX,
        )?;
        Ok(Self {
            connections: connections.unwrap_or(default.connections),
            watches: check_range("watches", watches, 1..=WATCHES_MAX)?.unwrap_or(default.watches),
        })
    }

    fn for_memory(bytes: u64) -> Self {
        let count = |bytes_each| usize::try_from(bytes / bytes_each).unwrap_or(usize::MAX);
        Self {
            connections: count(MEMORY_PER_CONNECTION).clamp(CONNECTIONS_MIN, CONNECTIONS_MAX),
            watches: count(MEMORY_PER_WATCH).clamp(WATCHES_PER_NODE_MAX, WATCHES_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_grow_with_the_memory() {
        for (gibibytes, connections, watches) in [
            (0, 20_000, 50_000),
            (1, 20_000, 50_000),
            (8, 65_536, 262_144),
            (1_024, CONNECTIONS_MAX, WATCHES_MAX),
        ] {
            assert_eq!(Capacity::for_memory(gibibytes << 30), Capacity { connections, watches });
        }
    }
}
