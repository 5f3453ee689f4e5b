//! Finds and reads the archives that chunkservers hold.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use mooseng_env::in_parallel;
use mooseng_protocol::backup::{BackupKey, read_header};
use mooseng_protocol::pb;

use super::nodes::{Node, Nodes, describe};

/// The replies of chunkservers, by address.
#[derive(Debug, Default)]
pub struct Survey {
    /// The archives that each chunkserver has listed.
    pub replies: BTreeMap<String, pb::ListBackupsReply>,
    /// The error of each chunkserver whose request has failed.
    pub failures: BTreeMap<String, String>,
}

/// An archive and its copies.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// Its id.
    pub id: String,
    /// Its header; `None` if no copy has a valid one with this id.
    pub header: Option<pb::BackupHeader>,
    /// The length of its longest copy.
    pub length_bytes: u64,
    /// The addresses of the chunkservers whose copies have a valid header.
    pub servers: Vec<String>,
}

impl Survey {
    /// Asks these chunkservers.
    pub fn of(nodes: &impl Nodes, servers: &[String]) -> Self {
        let mut survey = Self::default();
        survey.extend(nodes, servers);
        survey
    }

    /// Asks further chunkservers.
    pub fn extend(&mut self, nodes: &impl Nodes, servers: &[String]) {
        let replies =
            in_parallel(servers, |address| nodes.request(Node::Server(address), &pb::ListBackupsRequest {}));
        for (server, reply) in servers.iter().zip(replies) {
            match reply {
                Ok(reply) => drop(self.replies.insert(server.clone(), reply)),
                Err(error) => drop(self.failures.insert(server.clone(), describe(server, error))),
            }
        }
    }

    /// Returns the archives, the newest first. With a key, a valid header must have its signature.
    #[must_use]
    pub fn backups(&self, key: Option<&BackupKey>) -> Vec<Stored> {
        let mut all: BTreeMap<&str, Stored> = BTreeMap::new();
        for (server, reply) in &self.replies {
            for copy in &reply.backups {
                let new = || Stored { id: copy.id.clone(), ..Stored::default() };
                let stored = all.entry(&copy.id).or_insert_with(new);
                stored.length_bytes = stored.length_bytes.max(copy.length_bytes);
                if let Some(header) =
                    read_header(&mut &copy.header[..], key).ok().filter(|header| header.id == copy.id)
                {
                    stored.header = Some(header);
                    stored.servers.push(server.clone());
                    stored.servers.dedup();
                }
            }
        }
        let mut all: Vec<Stored> = all.into_values().collect();
        all.sort_by_key(|backup| Reverse(backup.header.as_ref().map(recency)));
        all
    }
}

/// Orders archives from the oldest to the newest. The epoch comes first, because a rebuilt machine may have a wrong clock.
#[must_use]
pub fn recency(header: &pb::BackupHeader) -> (u64, i64) {
    (header.epoch, header.created_ns)
}

/// The bytes of one chunkserver's copy.
#[derive(Debug)]
pub struct Download<'a, N> {
    nodes: &'a N,
    server: &'a str,
    request: pb::ReadBackupRequest,
    received: Bytes,
}

impl<'a, N: Nodes> Download<'a, N> {
    /// Prepares to read. An administrator needs no key.
    pub fn new(nodes: &'a N, server: &'a str, id: &str, key: Option<&BackupKey>) -> Self {
        let secret = key.map(|key| key.secret(id)).unwrap_or_default();
        let request = pb::ReadBackupRequest { id: id.to_owned(), offset: 0, secret };
        Self { nodes, server, request, received: Bytes::new() }
    }
}

impl<N: Nodes> Read for Download<'_, N> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() {
            let reply = self.nodes.request(Node::Server(self.server), &self.request);
            self.received = reply.map_err(|error| io::Error::other(describe(self.server, error)))?.data;
            self.request.offset += self.received.len() as u64;
        }
        (&mut self.received).reader().read(into)
    }
}
