//! Divides the descriptor limit of the process between connections and open copies. Pure.

/// Each connection has two threads, and each thread has four memory mappings. Linux allows 65,530 by default.
const CONNECTIONS_MAX: u64 = 6144;
/// The data file, the same file opened for direct I/O, and the sidecar of a dirty copy.
const PER_COPY: u64 = 3;

/// The maximum numbers of connections and open copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Descriptors {
    pub(crate) connections: usize,
    pub(crate) open_copies: usize,
}

impl Descriptors {
    /// The shares of `limit` descriptors. An eighth is left for outgoing connections and for files that are open briefly.
    pub(crate) fn of(limit: u64) -> Self {
        let connections = (limit / 4).min(CONNECTIONS_MAX);
        let open_copies = (limit - limit / 8 - connections) / PER_COPY;
        let count = |count: u64| usize::try_from(count).unwrap_or(usize::MAX).max(1);
        Self { connections: count(connections), open_copies: count(open_copies) }
    }

    /// The share of one of the `servers` in a process.
    pub(crate) fn divided_by(self, servers: usize) -> Self {
        Self {
            connections: (self.connections / servers).max(1),
            open_copies: (self.open_copies / servers).max(1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_scale_with_descriptor_limit() {
        assert_eq!(Descriptors::of(1024), Descriptors { connections: 256, open_copies: 213 });
        assert_eq!(Descriptors::of(65_536), Descriptors { connections: 6144, open_copies: 17_066 });
        assert_eq!(Descriptors::of(u64::MAX).connections, 6144);
    }

    #[test]
    fn systemd_unit_allows_all_connections() {
        let unit = include_str!("../../testdata/mooseng-chunkserver.service");
        let value =
            |key| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap().parse::<u64>().unwrap();
        assert_eq!(Descriptors::of(value("LimitNOFILE=")).connections as u64, CONNECTIONS_MAX);
        assert!(value("TasksMax=") >= 2 * CONNECTIONS_MAX + 4096);
    }
}
