//! `mooseng limit set` and `remove`.

use std::net::IpAddr;

use anyhow::{Context as _, bail, ensure};
use clap::{ArgGroup, Args};
use mooseng_protocol::schema;
use serde_json::json;

use super::list::Listed;
use crate::admin::rate_limits::{self, RateLimit};
use crate::admin::{self, Cells};
use crate::{Target, output, units};

/// The rate that a request uses for no limit.
const UNLIMITED: u64 = 0;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true))]
pub(crate) struct SubjectArgs {
    /// A client's name or session as in `mooseng session list`, a mount point here, or all clients of a host or IP address
    #[arg(long, group = "subject", value_name = "CLIENT")]
    client: Option<String>,
    /// All mounts and S3 keys of an export
    #[arg(long, group = "subject", value_name = "NAME")]
    export: Option<String>,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rates").required(true).multiple(true))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    subject: SubjectArgs,
    /// The bytes per second that programs may read, and those that they may write, such as 50MiB/s, or `none`
    #[arg(long, group = "rates", value_name = "SIZE", value_parser = bandwidth)]
    bandwidth: Option<u64>,
    /// The same, only for reads
    #[arg(long, group = "rates", value_name = "SIZE", value_parser = bandwidth)]
    read: Option<u64>,
    /// The same, only for writes
    #[arg(long, group = "rates", value_name = "SIZE", value_parser = bandwidth)]
    write: Option<u64>,
    /// The requests to the masters per second, which `mooseng top` shows as OPS/S, such as 500, or `none`
    #[arg(long, group = "rates", value_name = "COUNT", value_parser = requests)]
    requests: Option<u64>,
}

fn parse_rate(text: &str, parse: fn(&str) -> anyhow::Result<u64>) -> anyhow::Result<u64> {
    let text = text.trim().to_lowercase();
    if text == "none" || text == "unlimited" {
        return Ok(UNLIMITED);
    }
    let rate = parse(text.trim_end_matches("/s"))?;
    ensure!(rate > 0, "a limit of 0 would stop the programs: give at least 1, or `none` for no limit");
    Ok(rate)
}

fn bandwidth(text: &str) -> anyhow::Result<u64> {
    // A rate such as `100Mb/s` probably means bits. Read as bytes, it would allow eight times as much.
    let is_in_bits = ["Kb", "Mb", "Gb"].iter().any(|unit| text.contains(unit));
    ensure!(!is_in_bits, "a bandwidth is in bytes: write MB/s or MiB/s, and divide a rate in bits by 8");
    parse_rate(text, units::rate)
}

fn requests(text: &str) -> anyhow::Result<u64> {
    parse_rate(text, units::count)
}

/// Refuses text that looks like a way to select clients, but would be stored as a name that none has.
fn check_selector(typed: &str) -> anyhow::Result<()> {
    let first = typed.split('/').next().unwrap_or_default();
    ensure!(first != "." && first != "..", "give the absolute path of the mount point");
    let is_network = first != typed && first.parse::<IpAddr>().is_ok();
    ensure!(!is_network, "a limit cannot select a network: give one address or host, or limit an export");
    Ok(())
}

/// Returns the name under which a client keeps its limit when it mounts again.
fn client_name(cells: &Cells, typed: &str) -> anyhow::Result<String> {
    let typed = typed.trim();
    check_selector(typed)?;
    if typed.starts_with('/') {
        // The path is not resolved, because a mount that is slowed down may not answer soon.
        return Ok(format!("{}:{typed}", mooseng_env::host::name()));
    }
    let Ok(number) = typed.parse::<u64>() else { return Ok(typed.to_owned()) };
    let sessions = admin::sessions(&cells.owner(number))?;
    let found = sessions.into_iter().find(|session| session.id == number);
    Ok(found.with_context(|| format!("there is no session {number}: see mooseng session list"))?.name)
}

fn send(
    cells: &Cells,
    args: &SubjectArgs,
    rates: schema::SetRateLimitRequest,
) -> anyhow::Result<schema::SetRateLimitReply> {
    let client = match &args.client {
        Some(typed) => client_name(cells, typed)?,
        None => String::new(),
    };
    let export = args.export.clone().unwrap_or_default();
    let request = schema::SetRateLimitRequest { client, export, dry_run: args.dry_run, ..rates };
    admin::call_recent(&cells.chosen(), &request)
}

pub(super) fn set(target: &Target, args: &SetArgs) -> anyhow::Result<()> {
    let cells = Cells::open(target)?;
    let rates = schema::SetRateLimitRequest {
        read_bytes_per_s: args.read.or(args.bandwidth),
        written_bytes_per_s: args.write.or(args.bandwidth),
        requests_per_s: args.requests,
        ..Default::default()
    };
    let reply = send(&cells, &args.subject, rates)?;
    let limit = RateLimit::from(reply.limit.unwrap_or_default());
    if args.subject.json {
        output::json(&json!({ "dry_run": args.subject.dry_run, "limit": limit }))?;
    } else {
        output::line(&outcome(&limit, args.subject.dry_run));
    }
    if args.subject.dry_run || described_rates(&limit).is_empty() {
        return Ok(());
    }
    // The limit is set, so a failure to list its clients is no failure of the command.
    if let Ok(all) = rate_limits::list(&cells.chosen()) {
        let listed = Listed::new(limit, &all);
        if listed.clients.is_empty() && listed.limit.client.is_some() {
            output::note(
                "no such client is connected; the limit applies when one is. `mooseng session list` shows the names",
            );
        }
        listed.warn_of_old_clients();
    }
    Ok(())
}

pub(super) fn remove(target: &Target, args: &SubjectArgs) -> anyhow::Result<()> {
    let rates = schema::SetRateLimitRequest {
        read_bytes_per_s: Some(UNLIMITED),
        written_bytes_per_s: Some(UNLIMITED),
        requests_per_s: Some(UNLIMITED),
        ..Default::default()
    };
    let reply = send(&Cells::open(target)?, args, rates)?;
    let limit = RateLimit::from(reply.limit.unwrap_or_default());
    let Some(before) = reply.before else {
        bail!("{} has no limit: see `mooseng limit list`", limit.subject());
    };
    if args.json {
        return output::json(&json!({ "dry_run": args.dry_run, "removed": RateLimit::from(before) }));
    }
    output::line(&outcome(&limit, args.dry_run));
    Ok(())
}

fn described_rates(limit: &RateLimit) -> Vec<String> {
    let read = limit.read_bytes_per_s.map(|rate| format!("{}/s of reads", output::bytes(rate)));
    let write = limit.written_bytes_per_s.map(|rate| format!("{}/s of writes", output::bytes(rate)));
    let requests = limit.requests_per_s.map(|rate| format!("{rate} requests/s"));
    [read, write, requests].into_iter().flatten().collect()
}

fn outcome(limit: &RateLimit, is_dry_run: bool) -> String {
    let verb = if is_dry_run { "would be" } else { "is" };
    let rates = described_rates(limit);
    if rates.is_empty() {
        format!("{} {verb} unlimited", limit.subject())
    } else {
        format!("{} {verb} limited to {}", limit.subject(), rates.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_and_networks_select_nothing() {
        for typed in [".", "./mnt", "../mnt", "10.0.0.0/8", "fd00::/8"] {
            assert!(check_selector(typed).is_err(), "{typed}");
        }
        for typed in ["/mnt", "ws7:/mnt", "10.0.0.7", "10.0.0.7:/mnt", "team/backup"] {
            check_selector(typed).unwrap();
        }
    }

    #[test]
    fn rates_take_units_and_only_a_word_removes_one() {
        for text in ["2MiB/s", " 2 mib/S\r\n", "2MiB", "2097152"] {
            assert_eq!(bandwidth(text).unwrap(), 2 << 20, "{text}");
        }
        assert_eq!(requests("1.5K/s").unwrap(), 1500);
        assert_eq!(requests(" None ").unwrap(), UNLIMITED);
        for text in ["0", "0MiB/s", "-1", "10Mbit/s", "10Mb/s", "10MiB/h", ""] {
            assert!(bandwidth(text).is_err() && requests(text).is_err(), "{text}");
        }
    }
}
