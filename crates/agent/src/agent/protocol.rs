//! The protocols that the agent serves.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Consul,
    Dns,
    Redis,
    Zookeeper,
    Eureka,
}

impl Protocol {
    pub(super) const ALL: [Self; 5] = [Self::Consul, Self::Dns, Self::Redis, Self::Zookeeper, Self::Eureka];
    pub(super) const COUNT: usize = Self::ALL.len();

    /// Returns the name of the protocol's flag.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consul => "consul",
            Self::Dns => "dns",
            Self::Redis => "redis",
            Self::Zookeeper => "zookeeper",
            Self::Eureka => "eureka",
        }
    }

    /// Returns the port on which the original server usually listens.
    pub fn default_port(self) -> u16 {
        match self {
            Self::Consul => 8500,
            Self::Dns => 8600,
            Self::Redis => 6379,
            Self::Zookeeper => 2181,
            Self::Eureka => 8761,
        }
    }
}
