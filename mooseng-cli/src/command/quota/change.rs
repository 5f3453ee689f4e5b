//! `mooseng quota set` and `remove`.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::{ArgGroup, Args, ValueEnum};
use mooseng_protocol::{pb, quota, schema};
use mooseng_types::quota::{Account, UNLIMITED};
use mooseng_types::size;
use serde_json::json;

use crate::accounts::{Accounts as _, System};
use crate::admin::{self, Cells};
use crate::{Target, output, units};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("account").required(true))]
pub(crate) struct AccountArgs {
    /// A directory, on a mount or from the file system root
    #[arg(group = "account", conflicts_with = "selected_cell")]
    path: Option<PathBuf>,
    /// A user's name or number; --cell selects another cell than the root cell
    #[arg(long, group = "account", value_parser = user)]
    user: Option<Account>,
    /// A group's name or number
    #[arg(long, group = "account", value_parser = group)]
    group: Option<Account>,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits").required(true).multiple(true))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    account: AccountArgs,
    /// The hard limit on the bytes of all files, such as 100GiB, or `none`
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = bytes)]
    bytes: Option<u64>,
    /// The hard limit on the number of files and directories, such as 5M, or `none`
    #[arg(long, group = "limits", value_name = "COUNT", value_parser = count)]
    inodes: Option<u64>,
    /// The bytes that may be exceeded only for the grace period
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = bytes)]
    soft_bytes: Option<u64>,
    /// The number that may be exceeded only for the grace period
    #[arg(long, group = "limits", value_name = "COUNT", value_parser = count)]
    soft_inodes: Option<u64>,
    /// The grace period [default: 7d]
    #[arg(long, group = "limits", value_name = "TIME", value_parser = units::seconds)]
    grace: Option<u32>,
    /// Which bytes of a file count [default: length]
    #[arg(long, group = "limits", value_name = "BYTES", ignore_case = true)]
    count: Option<Counted>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Counted {
    /// Its length, including holes
    Length,
    /// Its length without holes, so that thin images fit
    Allocated,
}

fn user(text: &str) -> Result<Account, &'static str> {
    let uid = text.trim().parse().ok().or_else(|| Some(System::default().user(text.trim())?.0));
    uid.map(Account::User).ok_or("this machine knows no such user: give the number")
}

fn group(text: &str) -> Result<Account, &'static str> {
    let gid = text.trim().parse().ok().or_else(|| System::default().group(text.trim()));
    gid.map(Account::Group).ok_or("this machine knows no such group: give the number")
}

fn is_none(text: &str) -> bool {
    ["none", "unlimited"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}

fn bytes(text: &str) -> Result<u64, size::ParseSizeError> {
    if is_none(text) { Ok(UNLIMITED) } else { size::parse(text) }
}

fn count(text: &str) -> anyhow::Result<u64> {
    if is_none(text) { Ok(UNLIMITED) } else { units::count(text) }
}

/// Sends the limits. Returns the account's name and the reply.
fn send(
    target: &Target,
    args: &AccountArgs,
    limits: schema::SetQuotaRequest,
) -> anyhow::Result<(String, pb::SetQuotaReply)> {
    let cells = Cells::open(target)?;
    let owner = args.user.or(args.group);
    let (masters, path) =
        args.path.as_ref().map_or_else(|| Ok((cells.chosen(), Vec::new())), |path| cells.place(path))?;
    let name = match owner {
        Some(owner) if cells.are_several() => format!("{owner} in {}", masters.cell()),
        Some(owner) => owner.to_string(),
        None => output::raw_name(&masters.full_path(&path)),
    };
    // The default account stands for the directory at `path`.
    let account = Some(owner.map(Into::into).unwrap_or_default());
    let request = schema::SetQuotaRequest { account, path: path.into(), dry_run: args.dry_run, ..limits };
    let reply = admin::call_leader(&masters, &request).with_context(|| name.clone())?;
    Ok((name, reply))
}

fn report(args: &AccountArgs, name: &str, reply: &pb::SetQuotaReply, done: &str) -> anyhow::Result<()> {
    let used = quota::amount(reply.used);
    if args.json {
        return output::json(
            &json!({ "account": name, "used_bytes": used.bytes, "used_inodes": used.inodes, "dry_run": args.dry_run }),
        );
    }
    let was = if args.dry_run { "would be" } else { "was" };
    output::line(&output::printable(&format!(
        "the quota of {name} {was} {done}; {} and {} inodes are in use",
        output::bytes(used.bytes),
        used.inodes
    )));
    Ok(())
}

pub(super) fn set(target: &Target, args: &SetArgs) -> anyhow::Result<()> {
    let SetArgs { bytes: hard_bytes, inodes: hard_inodes, soft_bytes, soft_inodes, grace: grace_s, .. } =
        *args;
    let limits = schema::SetQuotaRequest {
        soft_inodes,
        hard_inodes,
        soft_bytes,
        hard_bytes,
        grace_s,
        counts_allocated: args.count.map(|counted| counted == Counted::Allocated),
        ..Default::default()
    };
    let (name, reply) = send(target, &args.account, limits)?;
    for junction in &reply.junctions {
        output::note(&format!(
            "the subdirectory {} is another cell, and needs a quota of its own",
            output::raw_name(&junction.path)
        ));
    }
    let used = quota::amount(reply.used);
    if hard_bytes.is_some_and(|limit| limit <= used.bytes)
        || hard_inodes.is_some_and(|limit| limit <= used.inodes)
    {
        output::note("the hard limit leaves no room, so programs get EDQUOT; `none` removes a limit");
    }
    report(&args.account, &name, &reply, "set")
}

pub(super) fn remove(target: &Target, args: &AccountArgs) -> anyhow::Result<()> {
    let [soft_inodes, hard_inodes, soft_bytes, hard_bytes] = [Some(UNLIMITED); 4];
    let (name, reply) = send(
        target,
        args,
        schema::SetQuotaRequest { soft_inodes, hard_inodes, soft_bytes, hard_bytes, ..Default::default() },
    )?;
    ensure!(reply.existed, "{name} has no quota: see `mooseng quota list`");
    report(args, &name, &reply, "removed")
}
