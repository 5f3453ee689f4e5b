//! Lays out an [`Overview`] on 80 columns and 24 rows, however large the cluster is.

use super::{Cell, Overview, Replication, Safety};
use crate::admin::{ClusterStatus, Severity};
use crate::output;

const COLUMNS: usize = 80;
const LABEL_COLUMNS: usize = 9;
const ACTIVITIES_MAX: usize = 2;
const FINDINGS_MAX: usize = 3;
const CELLS_MAX: usize = 3;

impl Overview {
    /// Returns the lines of the screen. Only a command to type can be wider than the screen.
    pub(crate) fn lines(&self) -> Vec<String> {
        let cluster = &self.cluster;
        let safety = match self.safety {
            Safety::Safe => "safe",
            Safety::Degraded => "DEGRADED",
            Safety::AtRisk => "AT RISK",
            Safety::Unavailable => "UNAVAILABLE",
            Safety::Unknown => "unknown",
        };
        let level = output::or_dash(cluster.has_metadata().then_some(cluster.level));
        let mut lines = vec![
            row("data", &format!("{safety}: {}", self.summary)),
            row("cluster", &format!("{}, format version {level}, TLS {}", cluster.cluster_id, self.tls.mode)),
            row("masters", &masters(cluster)),
            row("servers", &servers(cluster)),
        ];
        if !self.gateways.is_empty() {
            lines.push(row("s3", &format!("{} up: {}", self.gateways.len(), self.gateways.join(", "))));
        }
        lines.extend(self.tls.exceptions().map(|text| row("tls", &text)));
        lines.extend(self.versions.mixture().iter().flat_map(|text| two_rows("versions", text)));
        if let Some(regions) = &self.regions {
            let names: Vec<&str> = regions.regions.iter().map(|region| region.name.as_str()).collect();
            lines.push(row("regions", &format!("{}: {}", regions.state, names.join(", "))));
        }
        // With several findings there is no room for a row per cell, and the findings name the cells in trouble.
        lines.extend(self.cell_lines(if self.findings.len() > 1 { 0 } else { CELLS_MAX }));
        lines.extend(totals(cluster));
        lines.extend(self.backup.iter().map(|backup| row("backup", &backup.describe())));
        lines.extend(self.activity_lines());
        lines.push(String::new());
        lines.extend(self.finding_lines());
        lines
    }

    fn cell_lines(&self, rows: usize) -> Vec<String> {
        let all = self.cells.len();
        let led = self.cells.iter().filter(|cell| cell.leader.is_some()).count();
        let more = if all > rows { "; `mooseng cell list` shows all" } else { "" };
        let shown = &self.cells[..all.min(rows)];
        let width = shown.iter().map(|cell| cell.path.chars().count()).max().unwrap_or(0);
        let line = |cell: &Cell| {
            let region = if cell.region.is_empty() { String::new() } else { format!(" in {}", cell.region) };
            let leader = cell.leader.as_ref().map(|name| format!("{name} leads"));
            // A line has no room for both the role in replication and the leader, so the role comes first.
            let role = cell.replication.as_ref().map(Replication::describe).or(leader);
            let role = role.map(|role| format!(", {role}")).unwrap_or_default();
            row("", &format!("{:<width$}  {}, {} voters{region}{role}", cell.path, cell.state, cell.votes()))
        };
        let head = (all > 0).then(|| row("cells", &format!("{led} of {all} have a leader{more}")));
        head.into_iter().chain(shown.iter().map(line)).collect()
    }

    fn activity_lines(&self) -> Vec<String> {
        // A line about TLS takes the row of one activity.
        let rows = ACTIVITIES_MAX - usize::from(self.tls.exceptions().is_some());
        let shown = self.activity.iter().take(rows);
        let mut texts: Vec<String> =
            shown.map(|activity| format!("{}: {}", activity.kind, activity.what)).collect();
        match self.activity.len() {
            0 if self.chunks.is_none() => texts.push("unknown".into()),
            0 => texts.push("no repair, drain or check".into()),
            all if all > rows => texts.push(format!("and {} more: --json", all - rows)),
            _ => {}
        }
        texts.iter().enumerate().map(|(at, text)| row(if at == 0 { "running" } else { "" }, text)).collect()
    }

    /// Mixed versions take the rows of one finding.
    fn findings_max(&self) -> usize {
        FINDINGS_MAX - usize::from(self.versions.mixed)
    }

    fn finding_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for finding in self.findings.iter().take(self.findings_max()) {
            let severity = if finding.severity == Severity::Error { "ERROR" } else { "warning" };
            lines.extend(two_rows(severity, &format!("{}: {}", finding.id, finding.message)));
            lines.push(format!("  next   {}", output::printable(&finding.command)));
        }
        let more = self.findings.len().saturating_sub(self.findings_max());
        if let Some(why) = &self.incomplete {
            lines.push(row("warning", &format!("incomplete: {why}")));
        }
        if more > 0 {
            lines.push(format!("and {more} more; `mooseng health` shows all, with their remedies"));
        } else if lines.is_empty() {
            lines.push(row("next", "nothing to do"));
        } else if !self.cluster.is_confined() {
            lines.push("`mooseng health` shows the remedies".into());
        }
        lines
    }
}

fn row(label: &str, text: &str) -> String {
    let line = format!("{label:<LABEL_COLUMNS$}{}", output::printable(text));
    if line.chars().count() <= COLUMNS {
        line
    } else {
        line.chars().take(COLUMNS - 3).chain("...".chars()).collect()
    }
}

/// Breaks a text that is too long for one row at a space.
fn two_rows(label: &str, text: &str) -> Vec<String> {
    let end = text.char_indices().nth(COLUMNS - LABEL_COLUMNS).map(|(at, _)| at);
    match end.and_then(|end| text[..end].rfind(' ')) {
        Some(space) => vec![row(label, &text[..space]), row("", &text[space + 1..])],
        None => vec![row(label, text)],
    }
}

fn totals(cluster: &ClusterStatus) -> [String; 3] {
    let space = || {
        Some(format!(
            "{} free of {}",
            output::bytes(cluster.free_bytes?),
            output::bytes(cluster.total_bytes?)
        ))
    };
    let files = || {
        Some(format!(
            "{} objects, {}, {} chunks",
            cluster.inodes?,
            output::bytes(cluster.used_bytes?),
            cluster.chunks?
        ))
    };
    [("space", space()), ("files", files()), ("clients", cluster.sessions.map(|count| count.to_string()))]
        .map(|(label, text)| row(label, text.as_deref().unwrap_or("unknown")))
}

fn masters(cluster: &ClusterStatus) -> String {
    if !cluster.has_metadata() {
        return "unknown".into();
    }
    let up = format!("{} of {} up", cluster.voters_reachable, cluster.voters);
    if let Some(leader) = cluster.leader() {
        return format!("{up}, {} more may fail; {} leads", cluster.failures_survived, leader.name);
    }
    let silent = cluster
        .masters
        .iter()
        .filter(|master| master.role == "unreachable")
        .map(|master| master.name.as_str());
    match silent.collect::<Vec<_>>().join(", ") {
        names if names.is_empty() => format!("{up}, electing a leader"),
        names => format!("{up}, {} needed; no answer from {names}", cluster.voters / 2 + 1),
    }
}

fn servers(cluster: &ClusterStatus) -> String {
    if !cluster.has_metadata() {
        return "unknown".into();
    }
    let up = cluster.servers.iter().filter(|server| server.state == "up");
    // The sum is `None` unless the numbers of every server are known.
    let sum = up
        .clone()
        .try_fold((0, 0), |(all, failed), server| Some((all + server.disks?, failed + server.disks_failed?)));
    let disks = match sum {
        None => String::new(),
        Some((all, 0)) => format!(", with {all} disks"),
        Some((all, failed)) => format!(", with {all} disks, {failed} failed"),
    };
    format!("{} of {} up{disks}", up.count(), cluster.servers.len())
}
