//! The table of `mooseng network check`, and the problems that follow from it.

use mooseng_protocol::schema::{PathCheck, PathFault};
use serde::Serialize;

use super::Member;
use crate::output;

/// `health` has the same limit for servers.
const CLOCK_SKEW_MAX_MS: u64 = 1000;

/// The result for one address of one server.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Row {
    /// The server that has tested the path; `None` for this machine.
    from: Option<String>,
    /// `None` if `from` could test no path.
    to: Option<String>,
    address: Option<String>,
    /// Whether `from` uses this address while it works.
    preferred: bool,
    result: &'static str,
    detail: String,
    lookup_us: Option<u64>,
    round_trip_us: Option<u64>,
    bytes_per_s: Option<u64>,
    clock_ahead_ms: Option<i64>,
    #[serde(skip)]
    problems: Vec<Problem>,
}

/// A cause, with its remedy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Problem {
    #[serde(rename = "what")]
    pub(super) message: String,
    pub(super) action: &'static str,
}

/// The output of the command.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    paths: Vec<Row>,
    pub(super) problems: Vec<Problem>,
}

impl Row {
    /// Returns the rows for the addresses of one server, which are in the source's order of preference.
    pub(super) fn all(source: Option<&Member>, target: &Member, checks: Vec<PathCheck>) -> Vec<Self> {
        let from = source.map_or("this machine", |source| &source.name);
        let used = checks.iter().position(|check| check.fault().is_usable());
        let mut rows = Vec::new();
        for (position, check) in checks.into_iter().enumerate() {
            // Behind NAT, or without a route to the storage network, a node needs only one address to work. So problems
            // count only for the first usable address and a storage address, or for all if none is usable.
            let matters = used.is_none_or(|used| used == position) || check.is_storage;
            let subject = format!("{from} to {} {} at {}", target.role, target.name, check.address);
            rows.push(Self {
                from: source.map(|source| source.name.clone()),
                to: Some(target.name.clone()),
                problems: if matters { problems(&subject, &check) } else { Vec::new() },
                preferred: position == 0,
                result: check.fault().cause(),
                lookup_us: check.lookup_us,
                round_trip_us: check.round_trip_us,
                bytes_per_s: check.bytes_per_s,
                clock_ahead_ms: check.clock_ahead_ms,
                address: Some(check.address),
                detail: check.detail,
            });
        }
        rows
    }

    /// Returns the row for a server that could not test its path to `target`, or any path.
    pub(super) fn untested(source: &Member, target: Option<&Member>, reason: String) -> Self {
        let to = target.map_or("the other servers", |target| &target.name);
        let message = output::name(&format!("{} to {to}: not tested: {reason}", source.name));
        let action = "Start or upgrade the server, or run `mooseng network check` on the first one's host.";
        Self {
            from: Some(source.name.clone()),
            to: target.map(|target| target.name.clone()),
            result: "not tested",
            detail: reason,
            problems: vec![Problem { message, action }],
            ..Self::default()
        }
    }

    pub(super) fn has_problem(&self) -> bool {
        !self.problems.is_empty()
    }

    fn cells(&self) -> Vec<String> {
        let milliseconds = |us: u64| format!("{:.2} ms", us as f64 / 1000.0);
        vec![
            self.from.clone().unwrap_or_default(),
            output::or_dash(self.to.as_ref()),
            output::or_dash(self.address.as_ref()),
            output::or_dash(self.lookup_us.map(milliseconds)),
            output::or_dash(self.round_trip_us.map(milliseconds)),
            output::or_dash(self.bytes_per_s.map(|rate| format!("{}/s", output::bytes(rate)))),
            output::or_dash(self.clock_ahead_ms.map(|ms| format!("{ms:+} ms"))),
            self.result.into(),
        ]
    }
}

fn problems(subject: &str, check: &PathCheck) -> Vec<Problem> {
    let mut found = Vec::new();
    let mut add = |cause: &str, action| {
        found.push(Problem { message: output::name(&format!("{subject}: {cause}")), action })
    };
    match check.fault() {
        PathFault::None => {}
        fault @ (PathFault::OtherPeer | PathFault::NameUnresolved) => {
            add(&format!("{} ({})", fault.cause(), check.detail), fault.remedy());
        }
        fault => add(fault.cause(), fault.remedy()),
    }
    if check.name_fault() == PathFault::NameSlow {
        add(PathFault::NameSlow.cause(), PathFault::NameSlow.remedy());
    }
    if let Some(ahead_ms) = check.clock_ahead_ms
        && ahead_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS
    {
        let way = if ahead_ms > 0 { "ahead" } else { "behind" };
        add(
            &format!("the server's clock is {} s {way}", ahead_ms.unsigned_abs() / 1000),
            "Run NTP on both hosts.",
        );
    }
    found
}

impl Report {
    pub(super) fn of(paths: Vec<Row>) -> Self {
        let problems = paths.iter().flat_map(|row| row.problems.clone()).collect();
        Self { paths, problems }
    }

    pub(super) fn print(&self) {
        let head = ["FROM", "TO", "ADDRESS", "LOOKUP", "ROUND TRIP", "THROUGHPUT", "CLOCK", "RESULT"];
        output::table_with_optional(&head, "FROM", self.paths.iter().map(Row::cells).collect());
        if self.problems.is_empty() {
            output::line("\nno problem found");
        }
        let mut actions: Vec<&str> = Vec::new();
        for problem in &self.problems {
            if !actions.contains(&problem.action) {
                actions.push(problem.action);
            }
        }
        for action in actions {
            output::line("");
            for problem in self.problems.iter().filter(|problem| problem.action == action) {
                output::line(&problem.message);
            }
            output::line(&format!("    {action}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::principal::Role;

    use super::*;

    fn messages(checks: Vec<PathCheck>) -> Vec<String> {
        let target = Member { role: Role::Chunkserver, name: "one".into(), address: "a:1".into() };
        Report::of(Row::all(None, &target, checks))
            .problems
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    fn check(address: &str, fault: PathFault) -> PathCheck {
        PathCheck { address: address.into(), fault: fault.into(), ..PathCheck::default() }
    }

    #[test]
    fn failed_address_is_a_problem_unless_another_may_replace_it() {
        let works = || check("b:1", PathFault::None);
        let fails = || check("a:1", PathFault::NoAnswer);
        assert_eq!(messages(vec![fails(), works(), fails()]), [""; 0]);
        let expected = ["this machine to chunkserver one at a:1: no answer"];
        assert_eq!(messages(vec![fails()]), expected);
        assert_eq!(messages(vec![PathCheck { is_storage: true, ..fails() }, works()]), expected);
        let late = PathCheck { clock_ahead_ms: Some(-7200), ..works() };
        assert_eq!(
            messages(vec![late]),
            ["this machine to chunkserver one at b:1: the server's clock is 7 s behind"]
        );
    }
}
