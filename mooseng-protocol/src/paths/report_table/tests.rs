//! Tests of which problems a master accepts, and of its list of servers.

use super::*;

const SERVER: &str = "one:9422";

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn from(role: Role) -> Reporter {
    Reporter { role, name: role.name().into(), address: Some([10, 0, 0, 7].into()) }
}

fn announcement() -> ExchangePathsRequest {
    let own =
        ServerAddresses { role: pb::Role::Chunkserver.into(), first: SERVER.into(), ..Default::default() };
    ExchangePathsRequest { own: Some(own), ..Default::default() }
}

/// Returns whether a client's problem from second 100 to 110 is reported, if the server is heard at these times.
fn is_reported(heard: &[u64]) -> bool {
    let mut report_table = ReportTable::default();
    for second in heard {
        report_table.record(from(Role::Chunkserver), announcement(), seconds(*second)).unwrap();
    }
    let problem = PathProblem { server: SERVER.into(), began_ms: 10_000, ..Default::default() };
    let request = ExchangePathsRequest { problems: vec![problem], ..Default::default() };
    report_table.record(from(Role::Client), request, seconds(110)).unwrap();
    assert_eq!(report_table.reports(seconds(116)), [], "the client has gone");
    !report_table.reports(seconds(110)).is_empty()
}

#[test]
fn path_is_blamed_only_while_its_server_is_up() {
    assert!(is_reported(&[100, 104, 108]));
    assert!(!is_reported(&[96, 100, 104]), "it has died");
    assert!(!is_reported(&[100, 109, 110]), "it has just returned");
}

#[test]
fn reply_has_only_news_and_the_address_behind_a_name() {
    let mut report_table = ReportTable::default();
    let first = report_table.exchange(from(Role::Chunkserver), announcement(), seconds(1)).unwrap();
    assert_eq!(first.servers[0].seen_at, "10.0.0.7:9422");
    let again = ExchangePathsRequest { known_version: first.version, ..announcement() };
    assert_eq!(report_table.exchange(from(Role::Chunkserver), again, seconds(3)).unwrap().servers, []);
}

#[test]
fn client_cannot_announce_a_server_or_flood_the_board() {
    let mut report_table = ReportTable::default();
    assert!(report_table.record(from(Role::Client), announcement(), seconds(1)).is_err());
    let flood = ExchangePathsRequest {
        problems: vec![PathProblem::default(); PROBLEMS_MAX + 1],
        ..Default::default()
    };
    assert!(report_table.record(from(Role::Client), flood, seconds(1)).is_err());
    assert_eq!(report_table.servers_since(0, seconds(1)).servers, []);
}
