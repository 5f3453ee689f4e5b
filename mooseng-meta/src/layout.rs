//! Chunk layouts: full copies or erasure-coded shards.

use mooseng_types::{ChunkId, Code, FsError, ReplicaId, ServerId};

/// The placement of a chunk on servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Layout {
    /// Each server has a full copy; listed in chain order.
    Copies(Vec<ServerId>),
    /// Each server has a shard.
    Striped(Stripe),
}

/// An erasure-coded chunk, readable from any `k` shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stripe {
    k: u8,
    servers: Vec<ServerId>,
}

impl Stripe {
    /// Creates a stripe of `k` data and `m` parity shards, with shard i + 1 on `servers[i]`. Returns `None` for an
    /// unsupported code.
    #[must_use]
    pub fn new(k: u8, m: u8, servers: Vec<ServerId>) -> Option<Self> {
        let known = (1..=ReplicaId::DATA_MAX).contains(&k) && m <= ReplicaId::PARITY_MAX;
        (known && servers.len() == usize::from(k) + usize::from(m)).then_some(Self { k, servers })
    }

    /// Returns the number of data shards.
    #[must_use]
    pub fn k(&self) -> u8 {
        self.k
    }

    /// Returns the number of parity shards.
    #[must_use]
    pub fn m(&self) -> u8 {
        (self.servers.len() - usize::from(self.k)) as u8
    }

    /// Returns the erasure code, or `None` if there are no parity shards.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        Code::new(self.k(), self.m())
    }

    /// Returns the stripe with shard `index` on another server, or `None` if there is no such shard.
    #[must_use]
    pub fn with(mut self, index: u8, server: ServerId) -> Option<Self> {
        *self.servers.get_mut(usize::from(index).checked_sub(1)?)? = server;
        Some(self)
    }

    /// Returns the servers in shard order.
    #[must_use]
    pub fn servers(&self) -> &[ServerId] {
        &self.servers
    }
}

impl Layout {
    /// Returns the servers with full copies, for callers that handle only those. Returns `EOPNOTSUPP` for an
    /// erasure-coded chunk.
    pub fn copies(&self) -> Result<&[ServerId], FsError> {
        match self {
            Self::Copies(servers) => Ok(servers),
            Self::Striped(_) => Err(FsError::NotSupported),
        }
    }

    /// Returns the erasure code, or `None` for full copies.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Copies(_) => None,
            Self::Striped(stripe) => stripe.code(),
        }
    }

    /// Returns each server with its copy or shard of `chunk`.
    pub fn replicas(&self, chunk: ChunkId) -> impl Iterator<Item = (ServerId, ReplicaId)> {
        // Every full copy has the index 0, and shards count from 1.
        let (servers, step) = match self {
            Self::Copies(servers) => (servers.as_slice(), 0),
            Self::Striped(stripe) => (stripe.servers(), 1),
        };
        servers.iter().scan(0, move |index, &server| {
            *index += step;
            Some((server, ReplicaId::new(chunk, *index)?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(count: u32) -> Vec<ServerId> {
        (1..=count).map(ServerId::from_raw).collect()
    }

    #[test]
    fn stripe_needs_data_shards_and_one_server_each() {
        let stripe = Stripe::new(4, 2, servers(6)).unwrap();
        assert_eq!((stripe.k(), stripe.m(), stripe.servers()), (4, 2, &servers(6)[..]));
        assert!(Stripe::new(1, 0, servers(1)).is_some() && Stripe::new(32, 16, servers(48)).is_some());
        assert_eq!(stripe.code().map(|code| code.to_string()).as_deref(), Some("4+2"));
        let moved = stripe.clone().with(6, ServerId::from_raw(9)).unwrap();
        assert_eq!((moved.servers()[5], &moved.servers()[..5]), (ServerId::from_raw(9), &servers(5)[..]));
        assert!(
            stripe.clone().with(0, ServerId::from_raw(9)).is_none()
                && stripe.with(7, ServerId::from_raw(9)).is_none()
        );
        for (k, m, count) in [(0, 2, 2), (33, 0, 33), (1, 17, 18), (4, 2, 5), (4, 2, 7)] {
            assert_eq!(Stripe::new(k, m, servers(count)), None, "{k} and {m} on {count}");
        }
    }

    #[test]
    fn copies_have_index_zero_and_shards_count_from_one() {
        let chunk = ChunkId::from_raw(7);
        let replicas = |layout: &Layout| -> Vec<(u32, u8)> {
            layout.replicas(chunk).map(|(server, replica)| (server.raw(), replica.index())).collect()
        };
        let copies = Layout::Copies(servers(300));
        assert_eq!(replicas(&copies), (1..=300).map(|server| (server, 0)).collect::<Vec<_>>());
        assert_eq!(copies.copies(), Ok(&servers(300)[..]));
        let striped = Layout::Striped(Stripe::new(32, 16, servers(48)).unwrap());
        assert_eq!(
            replicas(&striped),
            (1..=48).map(|index| (index.into(), index)).collect::<Vec<(u32, u8)>>()
        );
        assert_eq!(striped.copies(), Err(FsError::NotSupported));
    }
}
