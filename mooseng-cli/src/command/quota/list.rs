//! `mooseng quota list`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mooseng_client::FileRequest;
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::{ByteCount, UNLIMITED};
use serde::Serialize;

use crate::admin::{self, Cells, Masters};
use crate::command::file::access::Access;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Show only the quotas that limit this file or directory, on a mount or from the file system root; on a mount, its owner needs no key
    path: Option<PathBuf>,
    /// Show only the quotas that have used 90 % of a limit
    #[arg(long)]
    near: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    kind: &'static str,
    /// An inode, uid or gid.
    id: u64,
    path: Option<String>,
    cell: u32,
    state: &'static str,
    /// Which bytes count: `length` or `allocated`.
    counts: &'static str,
    used_bytes: u64,
    soft_bytes: Option<u64>,
    hard_bytes: Option<u64>,
    used_inodes: u64,
    soft_inodes: Option<u64>,
    hard_inodes: Option<u64>,
    grace_s: u32,
    grace_left_s: Option<u64>,
}

impl Row {
    pub(crate) fn new((status, counts): &Listed) -> Self {
        let [used, soft, hard] = [status.used, status.soft, status.hard].map(quota::amount);
        let account = status.account.unwrap_or_default();
        let limit = |limit: u64| (limit != UNLIMITED).then_some(limit);
        Self {
            kind: match account.kind() {
                pb::AccountKind::Directory => "directory",
                pb::AccountKind::User => "user",
                pb::AccountKind::Group => "group",
            },
            id: account.id,
            path: (!status.path.is_empty() && !status.has_moved).then(|| output::raw_name(&status.path)),
            cell: status.cell,
            state: match status.grace_left_s {
                _ if status.is_full() => "full",
                Some(_) => "grace",
                None if status.is_near => "near",
                None => "ok",
            },
            counts: counts.choose("length", "allocated"),
            used_bytes: used.bytes,
            soft_bytes: limit(soft.bytes),
            hard_bytes: limit(hard.bytes),
            used_inodes: used.inodes,
            soft_inodes: limit(soft.inodes),
            hard_inodes: limit(hard.inodes),
            grace_s: status.grace_s,
            grace_left_s: status.grace_left_s,
        }
    }

    fn cells(&self) -> Vec<String> {
        let name = self.path.clone().unwrap_or_else(|| format!("{} {}", self.kind, self.id));
        let bytes = [Some(self.used_bytes), self.soft_bytes, self.hard_bytes].map(output::bytes_or_dash);
        let inodes = [Some(self.used_inodes), self.soft_inodes, self.hard_inodes].map(output::or_dash);
        let grace =
            output::or_dash(self.grace_left_s.map(|left| output::duration(Duration::from_secs(left))));
        [&[name, self.cell.to_string()][..], &bytes, &inodes, &[self.state.into(), grace, self.counts.into()]]
            .concat()
    }
}

/// A quota, and which bytes it counts.
pub(crate) type Listed = (pb::QuotaStatus, ByteCount);

pub(crate) fn listed(schema::QuotasReply { quotas, counting_allocated }: schema::QuotasReply) -> Vec<Listed> {
    let counts = |quota: &pb::QuotaStatus| {
        ByteCount::of(quota.account.is_some_and(|account| counting_allocated.contains(&account)))
    };
    quotas.iter().map(|quota| (quota.clone(), counts(quota))).collect()
}

/// Appends the quotas of one cell to `all`, with their paths from the file system root.
fn of_cell(masters: &Masters, all: &mut Vec<Listed>) -> anyhow::Result<()> {
    let id = |quota: &pb::QuotaStatus| quota.account.unwrap_or_default().id;
    let mut after = None;
    loop {
        let mut reply = admin::call_leader(masters, &schema::ListQuotasRequest { after })?;
        let page = &mut reply.quotas;
        let Some(last) = page.last() else { return Ok(()) };
        after = last.account;
        let moved =
            admin::moved_directories(masters, page.iter().filter(|quota| quota.has_moved).map(id).collect())?;
        for quota in page.iter_mut().filter(|quota| !quota.path.is_empty()) {
            let found = moved.get(&id(quota));
            // A directory that the scan has found gets its present path, and no longer counts as moved.
            quota.has_moved &= found.is_none();
            quota.path = masters.full_path(found.map_or(&quota.path, |path| path)).into();
        }
        all.extend(listed(reply));
    }
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<()> {
    let mut quotas = Vec::new();
    let mut unanswered = None;
    if let Some(path) = &args.path {
        let access = Access::new(target);
        let object = access.object_to_read(path)?;
        let request = schema::GetQuotasRequest { inode: object.stat.ino(), owners: true };
        quotas = listed(access.ask(&object, &FileRequest::Quotas, &request)?);
    } else {
        unanswered = Some(Cells::open(target)?.each(|masters| of_cell(masters, &mut quotas))?);
    }
    let rows: Vec<Row> =
        quotas.iter().filter(|(quota, _)| quota.is_near || !args.near).map(Row::new).collect();
    if args.json {
        output::json(&serde_json::json!({ "quotas": rows }))?;
    } else {
        let head =
            ["QUOTA", "CELL", "BYTES", "SOFT", "HARD", "INODES", "SOFT", "HARD", "STATE", "GRACE", "COUNTS"];
        output::table(&head, &rows.iter().map(Row::cells).collect::<Vec<_>>());
    }
    unanswered.map_or(Ok(()), admin::Unanswered::require_none)
}
