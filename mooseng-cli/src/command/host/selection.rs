//! Finds the daemons and certificates of a host. Pure.
//!
//! The cluster has no record of hosts, and cloned machines share a name. A certificate is therefore matched by the id
//! that a daemon has presented, and by its name only if no daemon that stays could own it.

use std::collections::BTreeSet;

use anyhow::ensure;
use mooseng_protocol::principal::Role;
use mooseng_types::address::Address;
use serde::Serialize;

use crate::admin::ClusterStatus;
use crate::admin::security::{Certificate, hex};

/// The fewest digits that select a certificate.
const PREFIX_MIN: usize = 4;

/// A master or a chunkserver. Unknown texts are empty.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(super) struct Daemon {
    pub(super) role: &'static str,
    pub(super) id: u64,
    pub(super) name: String,
    /// Empty once it has been removed.
    pub(super) address: String,
    host: String,
    #[serde(skip)]
    certificate: String,
    /// The name that its host had when it joined, which may have changed since. It comes from the certificate, unless
    /// that has the daemon's own name, or else from the daemon's default name.
    #[serde(skip)]
    joined_as: String,
}

/// What is left of a host.
#[derive(Debug, Default, Serialize)]
pub(super) struct Selection {
    pub(super) daemons: Vec<Daemon>,
    pub(super) certificates: Vec<Certificate>,
    /// What the command cannot do, or cannot know.
    pub(super) notes: Vec<String>,
}

impl Daemon {
    /// Lists the cluster's daemons, and the removed ones that a master remembers.
    pub(super) fn all(status: &ClusterStatus, certificates: &[Certificate]) -> Vec<Self> {
        let members = status.masters.iter().filter(|master| master.role != "removed");
        let masters = members.map(|member| (Role::Master, member.id, &member.name, member.address.as_str()));
        let servers = status
            .servers
            .iter()
            .map(|server| (Role::Chunkserver, server.id.into(), &server.name, server.address.as_str()));
        let role = |name: &str| if name == Role::Master.name() { Role::Master } else { Role::Chunkserver };
        // `status.daemons` also has the current daemons. They are listed already, so the filter drops their second
        // entry.
        let removed = status.daemons.iter().map(|daemon| (role(&daemon.role), daemon.id, &daemon.name, ""));
        let mut listed = BTreeSet::new();
        let all = masters.chain(servers).chain(removed).filter(|(role, id, ..)| listed.insert((*role, *id)));
        all.map(|(role, id, name, address)| {
            let seen = status.daemon(role, id).cloned().unwrap_or_default();
            // A chunkserver's default name is its host's and six hexadecimal digits.
            let default_name = name
                .rsplit_once('-')
                .filter(|(_, end)| end.len() == 6 && u32::from_str_radix(end, 16).is_ok());
            let host = match default_name {
                Some((host, _)) if seen.host.is_empty() => host.into(),
                _ => seen.host,
            };
            let certificate = hex(&seen.certificate);
            let own = certificates.iter().find(|known| known.id == certificate && known.name != *name);
            let joined_as = own
                .map(|certificate| certificate.name.clone())
                .or(default_name.map(|(host, _)| host.into()))
                .unwrap_or_default();
            Self {
                role: role.name(),
                id,
                name: name.clone(),
                address: address.into(),
                host,
                certificate,
                joined_as,
            }
        })
        .collect()
    }

    /// The host part of its address.
    fn machine(&self) -> Option<String> {
        Some(Address::parse(&self.address, 0).ok()?.host().to_owned())
    }

    /// Whether a certificate has its name or its host's. A mount with the client key enrols as `HOST:DIRECTORY`.
    fn may_own(&self, certificate: &Certificate) -> bool {
        let is_own_role = certificate.role == self.role;
        (is_own_role && certificate.name == self.name)
            || ((is_own_role || certificate.role == "client")
                && (is_of_host(certificate, &self.host) || is_of_host(certificate, &self.joined_as)))
    }
}

fn is_of_host(certificate: &Certificate, host: &str) -> bool {
    !host.is_empty() && certificate.name.split(':').next().is_some_and(|name| name.eq_ignore_ascii_case(host))
}

/// Returns the daemons on the host that `word` names, or else the one that it names.
fn daemons_of<'a>(all: &'a [Daemon], word: &str) -> anyhow::Result<Vec<&'a Daemon>> {
    let is_there = |daemon: &Daemon| {
        daemon.host.eq_ignore_ascii_case(word)
            || daemon.joined_as.eq_ignore_ascii_case(word)
            || daemon.machine().is_some_and(|host| host.eq_ignore_ascii_case(word))
    };
    let named: Vec<_> = all.iter().filter(|daemon| daemon.name == word || daemon.address == word).collect();
    let machines: BTreeSet<_> =
        all.iter().filter(|daemon| is_there(daemon)).filter_map(Daemon::machine).collect();
    // A daemon whose host name is unknown or differs is also there, if its address has the same machine.
    let there: Vec<_> = all
        .iter()
        .filter(|daemon| {
            is_there(daemon) || daemon.machine().is_some_and(|machine| machines.contains(&machine))
        })
        .collect();
    let found = if there.is_empty() { named } else { there };
    let machines: BTreeSet<_> = found.iter().filter_map(|daemon| daemon.machine()).collect();
    ensure!(
        machines.len() <= 1,
        "{word} is the name of several hosts: give the address of one, {}",
        Vec::from_iter(machines).join(" or ")
    );
    Ok(found)
}

impl Selection {
    pub(super) fn of(words: &[String], all: &[Daemon], certificates: &[Certificate]) -> anyhow::Result<Self> {
        let mut leaving = Vec::new();
        let mut by_id = Vec::new();
        for word in words {
            if let Some(digits) = word.strip_prefix("id:") {
                let found: Vec<_> = certificates
                    .iter()
                    .filter(|certificate| certificate.id.starts_with(&digits.to_ascii_lowercase()))
                    .collect();
                ensure!(
                    found.len() == 1 && digits.len() >= PREFIX_MIN,
                    "{word} does not name one certificate: see `mooseng cert list`"
                );
                by_id.push(&found[0].id);
                leaving.extend(all.iter().filter(|daemon| daemon.certificate == found[0].id));
                continue;
            }
            let found = daemons_of(all, word)?;
            ensure!(
                !found.is_empty() || certificates.iter().any(|certificate| is_of_host(certificate, word)),
                "no daemon or certificate belongs to {word}: it is retired already, or `mooseng cluster status` and `mooseng cert list` show another name"
            );
            leaving.extend(found);
        }
        // A daemon without an address has been removed already. It only helps to find the host's certificates.
        let staying: Vec<_> =
            all.iter().filter(|daemon| !leaving.contains(daemon) && !daemon.address.is_empty()).collect();
        let daemons = all
            .iter()
            .filter(|daemon| leaving.contains(daemon) && !daemon.address.is_empty())
            .cloned()
            .collect();
        let mut selection = Self { daemons, ..Self::default() };
        for certificate in certificates
            .iter()
            .filter(|certificate| certificate.state != "revoked" && certificate.role != "admin")
        {
            if staying.iter().any(|other| other.certificate == certificate.id) {
                continue;
            }
            // A certificate that was given by id, or that a leaving daemon has presented, is certainly the host's. A
            // matching name suffices only if no staying daemon could own the certificate.
            let is_certain = by_id.contains(&&certificate.id)
                || leaving.iter().any(|own| own.certificate == certificate.id);
            let is_named = leaving.iter().any(|own| own.may_own(certificate))
                || words.iter().any(|word| is_of_host(certificate, word));
            if is_certain || (is_named && !staying.iter().any(|other| other.may_own(certificate))) {
                selection.certificates.push(certificate.clone());
            } else if is_named {
                selection.notes.push(format!("{} certificates named {} stay valid, because a host of that name keeps a daemon: see `mooseng cert list`", certificate.role, certificate.name));
            }
        }
        selection.notes.dedup();
        selection.check_unknown(&leaving, &staying, !certificates.is_empty())?;
        Ok(selection)
    }

    /// Adds a note for each staying daemon that may be on the host, because no master has seen its host or certificate.
    /// Fails instead if a certificate of its role would be revoked.
    fn check_unknown(
        &mut self,
        leaving: &[&Daemon],
        staying: &[&Daemon],
        has_tls: bool,
    ) -> anyhow::Result<()> {
        let has_certificate = |role| self.certificates.iter().any(|certificate| certificate.role == role);
        for daemon in staying.iter().filter(|daemon| daemon.host.is_empty() && daemon.certificate.is_empty())
        {
            if leaving.iter().all(|own| own.role != daemon.role) {
                let note = format!(
                    "the host of {} at {} is unknown: if it is this one, add that name to the command",
                    daemon.name, daemon.address
                );
                ensure!(!has_certificate(daemon.role), "{note}; otherwise start it first");
                self.notes.push(note);
            }
        }
        // Certificates that no daemon has presented, such as a client's, are found only by the host's name.
        if has_tls
            && !has_certificate("client")
            && !leaving.is_empty()
            && leaving.iter().all(|daemon| daemon.host.is_empty())
        {
            self.notes.push("the host's name is unknown, so its certificates may stay valid: repeat the command with its name in `mooseng cert list`".into());
        }
        Ok(())
    }

    /// Whether the daemon with this role and number leaves.
    pub(super) fn has(&self, role: Role, id: u64) -> bool {
        self.with_role(role).any(|daemon| daemon.id == id)
    }

    pub(super) fn with_role(&self, role: Role) -> impl Iterator<Item = &Daemon> {
        self.daemons.iter().filter(move |daemon| daemon.role == role.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Host N has a master, a chunkserver, and the certificates `masterN`, `chunkserverN` and `clientN`.
    fn cluster(hosts: [&str; 2]) -> (Vec<Daemon>, Vec<Certificate>) {
        let mut daemons = Vec::new();
        let mut certificates = Vec::new();
        for (id, host) in (1..).zip(hosts) {
            for (port, role) in (1..).zip(["master", "chunkserver", "client"]) {
                let certificate = format!("{role}{id}");
                let address = format!("10.0.0.{id}:{port}");
                certificates.push(Certificate {
                    id: certificate.clone(),
                    name: host.into(),
                    role: role.into(),
                    ..Certificate::default()
                });
                daemons.push(Daemon {
                    role,
                    id,
                    name: format!("{role}-{id}"),
                    address,
                    host: host.into(),
                    certificate,
                    joined_as: String::new(),
                });
            }
            daemons.pop();
        }
        (daemons, certificates)
    }

    fn select((daemons, certificates): &(Vec<Daemon>, Vec<Certificate>), words: &str) -> Option<String> {
        let found =
            Selection::of(&words.split(' ').map(str::to_owned).collect::<Vec<_>>(), daemons, certificates)
                .ok()?;
        let names = found.daemons.into_iter().map(|daemon| daemon.name);
        Some(
            names
                .chain(found.certificates.into_iter().map(|certificate| certificate.id))
                .collect::<Vec<_>>()
                .join(" "),
        )
    }

    #[test]
    fn host_means_everything_on_it_and_a_daemon_only_itself() {
        let cluster = cluster(["a", "b"]);
        for word in ["B", "10.0.0.2", "master-2 10.0.0.2:2"] {
            assert_eq!(
                select(&cluster, word).unwrap(),
                "master-2 chunkserver-2 master2 chunkserver2 client2"
            );
        }
        assert_eq!(select(&cluster, "master-2").unwrap(), "master-2 master2");
        assert_eq!(select(&cluster, "c"), None);
    }

    #[test]
    fn renamed_host_has_both_names() {
        let mut cluster = cluster(["a", "b"]);
        for daemon in &mut cluster.0[2..] {
            daemon.joined_as = std::mem::replace(&mut daemon.host, "c".into());
        }
        for word in ["b", "c"] {
            assert_eq!(
                select(&cluster, word).unwrap(),
                "master-2 chunkserver-2 master2 chunkserver2 client2"
            );
        }
    }

    #[test]
    fn namesake_keeps_its_certificates() {
        let cluster = cluster(["a", "a"]);
        assert_eq!(select(&cluster, "a"), None);
        assert_eq!(select(&cluster, "10.0.0.2").unwrap(), "master-2 chunkserver-2 master2 chunkserver2");
        assert_eq!(select(&cluster, "id:client2").unwrap(), "client2");
    }

    #[test]
    fn master_that_no_one_has_seen_must_be_named() {
        let mut cluster = cluster(["a", "b"]);
        cluster.0.pop();
        (cluster.0[2].host, cluster.0[2].certificate) = Default::default();
        assert_eq!(select(&cluster, "b"), None);
        assert_eq!(select(&cluster, "b master-2").unwrap(), "master-2 master2 chunkserver2 client2");
    }

    #[test]
    fn removed_master_still_leads_to_its_renewed_certificate() {
        let mut cluster = cluster(["a", "b"]);
        for daemon in &mut cluster.0[2..] {
            daemon.address.clear();
        }
        cluster.1[3].name = "master-2".into();
        for certificate in &mut cluster.1[4..] {
            certificate.state = "revoked".into();
        }
        assert_eq!(select(&cluster, "b").unwrap(), "master2");
    }
}
