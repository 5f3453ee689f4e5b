//! Finds backups on chunkservers and their disks with the cluster key alone, and checks that no master is left.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, Disk as _, FsDisk, SystemClock, config, in_parallel, nonce, text};
use mooseng_master::backup::nodes::Dialer;
use mooseng_master::backup::stored::{Survey, recency};
use mooseng_protocol::backup::{BackupKey, DIRECTORY, EXTENSION, SERVERS_FILE, read_header};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::NodeTls;
use mooseng_protocol::token::TokenKey;
use mooseng_protocol::transport::FrameStream;
use mooseng_types::address::{CHUNKSERVER_PORT, parse_list};
use mooseng_types::format_version::SUPPORTED;

use super::source::Source;
use crate::command::node::usage;
use crate::output;

/// The most chunkservers that are asked.
const SERVERS_MAX: usize = 4096;
/// A chunkserver that has a leader hears from it more often than this.
const LEADER_SILENCE: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The unreachable chunkservers that are named.
const NAMED_MAX: usize = 5;

/// A backup whose header is valid.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) header: pb::BackupHeader,
    pub(super) length_bytes: u64,
    pub(super) copies: Vec<Source>,
}

/// Returns the backups that the chunkservers have listed, the newest first. Names what is left out.
pub(super) fn found_in(survey: &Survey, key: Option<&BackupKey>) -> Vec<Found> {
    for failure in survey.failures.values().take(NAMED_MAX) {
        output::note(&format!("a chunkserver did not list its backups ({failure})"));
    }
    if survey.failures.len() > NAMED_MAX {
        output::note(&format!("{} more chunkservers did not", survey.failures.len() - NAMED_MAX));
    }
    let mut found = Vec::new();
    for backup in survey.backups(key) {
        let copies =
            backup.servers.into_iter().map(|address| Source::Server { address, id: backup.id.clone() });
        match backup.header {
            Some(header) => {
                found.push(Found { header, length_bytes: backup.length_bytes, copies: copies.collect() })
            }
            None => output::note(&format!("backup {} is damaged, or has another cluster key", backup.id)),
        }
    }
    found
}

/// Selects the backup with this id, or else the newest.
pub(super) fn select(found: Vec<Found>, id: Option<&str>) -> anyhow::Result<Found> {
    let found =
        found.into_iter().find(|backup| id.is_none_or(|id| backup.header.id.eq_ignore_ascii_case(id.trim())));
    found.with_context(|| match id {
        Some(_) => "no backup has that id: see `mooseng backup list`",
        None => "no backup was found: a running cluster takes one with `mooseng backup create`",
    })
}

/// A search for backups.
#[derive(Debug)]
pub(super) struct Discovery {
    pub(super) nodes: Dialer,
    /// The reply or the failure of each chunkserver that has been asked.
    pub(super) survey: Survey,
    to_master: Caller,
    /// The backup files in the directories that have been searched.
    files: Vec<PathBuf>,
}

impl Discovery {
    pub(super) fn new(secret: &Secret) -> Self {
        let caller = |keys: Keyring| {
            let hello = pb::Hello::new(pb::Role::Master, "mooseng", None, SUPPORTED);
            let key = Some(keys.of(Role::Master).clone());
            Caller::with_endpoint(hello, key, Endpoint::new(NodeTls::in_memory()), nonce)
        };
        // A chunkserver that has joined without the cluster key accepts only the restore keys. The others accept the
        // keys that derive from the cluster key.
        let joined = caller(Keyring::for_restore(TokenKey::new(secret.bytes()).derived()));
        let keyed = || caller(Keyring::derive(secret.bytes()));
        let nodes = Dialer::new(vec![joined, keyed()]);
        Self { nodes, survey: Survey::default(), to_master: keyed().to(Role::Master), files: Vec::new() }
    }

    /// Searches these chunkservers and directories, and all chunkservers that they name.
    pub(super) fn search(&mut self, places: &[String]) -> anyhow::Result<()> {
        let (dirs, hosts): (Vec<_>, Vec<_>) = places.iter().cloned().partition(|place| place.contains('/'));
        let mut servers =
            parse_list(&hosts, CHUNKSERVER_PORT).map_err(|error| usage(&format!("--from: {error}")))?;
        for dir in dirs.iter().map(Path::new) {
            // The path is a chunkserver's disk, or else the directory of backups itself.
            let dir = Some(dir.join(DIRECTORY))
                .filter(|directory| directory.is_dir())
                .unwrap_or_else(|| dir.to_owned());
            match FsDisk.list(&dir) {
                Ok(files) => self
                    .files
                    .extend(files.into_iter().filter(|file| file.extension() == Some(EXTENSION.as_ref()))),
                Err(error) => output::note(&format!("cannot list {}: {error}", output::path(&dir))),
            }
            let listed = text::read(&dir.join(SERVERS_FILE), config::FILE_BYTES_MAX).unwrap_or_default();
            servers.extend(listed.lines().map(str::to_owned));
        }
        self.ask(servers);
        Ok(())
    }

    /// Asks these chunkservers, and all that they name, unless it has done so.
    pub(super) fn ask(&mut self, servers: Vec<String>) {
        let _progress = output::Progress::new("asking the chunkservers", "");
        let mut named = BTreeSet::from_iter(servers);
        loop {
            let Survey { replies, failures } = &self.survey;
            named.extend(replies.values().flat_map(|reply| reply.servers.iter().cloned()));
            let new = named
                .iter()
                .filter(|address| !replies.contains_key(*address) && !failures.contains_key(*address));
            let new: Vec<String> = new.take(SERVERS_MAX - replies.len() - failures.len()).cloned().collect();
            if new.is_empty() {
                return;
            }
            self.survey.extend(&self.nodes, &new);
        }
    }

    /// Returns the backups, the newest first.
    pub(super) fn found(&self, key: Option<&BackupKey>) -> Vec<Found> {
        let mut found = found_in(&self.survey, key);
        for path in &self.files {
            let read = || anyhow::Ok((read_header(&mut File::open(path)?, key)?, path.metadata()?.len()));
            let copy = Source::File(path.clone(), Default::default());
            match read() {
                Ok((header, length_bytes)) => match found.iter_mut().find(|backup| backup.header == header) {
                    // A local file is tried before the chunkservers' copies.
                    Some(known) => known.copies.insert(0, copy),
                    None => found.push(Found { header, length_bytes, copies: vec![copy] }),
                },
                Err(error) => output::note(&format!("skipping {}: {error:#}", copy.name())),
            }
        }
        found.sort_by_key(|backup| Reverse(recency(&backup.header)));
        found
    }

    /// Fails if one of these masters has a group, or a chunkserver hears from a leader at any address.
    pub(super) fn ensure_masters_are_lost(&self, masters: &[String]) -> anyhow::Result<()> {
        const REMEDY: &str = "A surviving master is newer than any backup (see `mooseng cluster recover --help`). To restore anyway, stop all masters first";
        let has_group = in_parallel(masters, |address| {
            match FrameStream::connect(address, &self.to_master, CONNECT_TIMEOUT) {
                // A master in no group has epoch 0. One that denies the key is running too, and is taken to have a
                // group.
                Ok((_, reply)) => reply.epoch > 0,
                Err(error) => matches!(error, CallError::Denied { .. }),
            }
        });
        if let Some((master, _)) = masters.iter().zip(has_group).find(|(_, has_group)| *has_group) {
            bail!("the master at {master} is running. {REMEDY}");
        }
        let servers_with_leader = |survey: &Survey| -> Vec<String> {
            let is_recent = |ms: u64| Duration::from_millis(ms) < LEADER_SILENCE;
            survey
                .replies
                .iter()
                .filter(|(_, reply)| reply.leader_age_ms.is_some_and(is_recent))
                .map(|(address, _)| address.clone())
                .collect()
        };
        let suspects = servers_with_leader(&self.survey);
        if !suspects.is_empty() {
            // The masters may have been stopped just now, so these servers are asked again after a pause.
            SystemClock::default().sleep(LEADER_SILENCE);
            if let Some(server) = servers_with_leader(&Survey::of(&self.nodes, &suspects)).first() {
                bail!("the chunkserver at {server} has a leader. {REMEDY}");
            }
        }
        Ok(())
    }
}
