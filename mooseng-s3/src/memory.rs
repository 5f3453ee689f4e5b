//! The gateway's memory budget, and its shares.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shares of `memory_bytes`. The last eighth is left for the connections.
#[derive(Clone, Copy)]
pub(crate) struct Shares(pub(crate) usize);

impl Shares {
    pub(crate) fn write_buffer(self) -> usize {
        self.0 / 4
    }

    pub(crate) fn read_ahead(self) -> usize {
        self.0 / 4
    }

    pub(crate) fn sorted_names(self) -> usize {
        self.0 / 4
    }

    pub(crate) fn bodies(self) -> usize {
        self.0 / 8
    }
}

/// Memory for the bodies of requests and responses.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Semaphore>);

/// Bytes taken from a pool. They return to it when this is dropped.
pub(crate) struct Lease {
    _permit: Option<OwnedSemaphorePermit>,
}

/// Data together with the lease that accounts for it.
struct Charged {
    data: Bytes,
    _lease: Lease,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Pool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    pub(crate) fn try_take(&self, bytes: u32) -> Option<Lease> {
        Some(Lease { _permit: Some(Arc::clone(&self.0).try_acquire_many_owned(bytes).ok()?) })
    }

    pub(crate) async fn take(&self, bytes: u32) -> Lease {
        Lease { _permit: Arc::clone(&self.0).acquire_many_owned(bytes).await.ok() }
    }
}

impl Lease {
    /// Makes the lease last as long as the data.
    pub(crate) fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(Charged { data, _lease: self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_returns_with_the_last_slice() {
        let pool = Pool::new(10);
        let slice = pool.try_take(8).unwrap().attach("abcdefgh".into()).slice(7..);
        assert!(pool.try_take(3).is_none());
        drop(slice);
        assert!(pool.try_take(10).is_some());
    }
}
