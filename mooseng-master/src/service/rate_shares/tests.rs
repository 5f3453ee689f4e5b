//! Tests of the division of limits.

use mooseng_types::ExportId;

use super::pool::MEMBER_TIMEOUT;
use super::*;

const GREEDY: f64 = f64::INFINITY;
const EXPORT: Subject = Subject::Export(ExportId::from_raw(7));
const SECOND: Duration = Duration::from_secs(1);

fn client(number: usize) -> Subject {
    Subject::Client(format!("client-{number}"))
}

fn limiting_reads(limits: &[(Subject, u64)]) -> Shares {
    let mut shares = Shares::default();
    let limits = limits.iter().map(|(subject, rate)| (subject.clone(), [*rate, 0, 0]));
    shares.follow(Some((0, 1)), || limits.collect());
    shares
}

/// Lets clients of the export report in turn during one second. Returns their shares of reading.
fn round(shares: &mut Shares, demands: &[f64], begins: Duration) -> Vec<f64> {
    let mut granted = Vec::new();
    for (number, demand) in demands.iter().enumerate() {
        let member = Member {
            session: SessionId::from_raw(number as u64 + 1),
            subjects: vec![client(number), EXPORT],
            is_gateway: false,
            demands: &[ClientRates::uniform(WHOLE_CLIENT, *demand)],
        };
        let now = begins + SECOND.mul_f64(number as f64 / demands.len() as f64);
        let share = shares.divide(&member, now)[0];
        assert!(share.written_bytes_per_s.is_infinite() && share.requests_per_s.is_infinite());
        granted.push(share.read_bytes_per_s);
    }
    granted
}

fn settled(shares: &mut Shares, demands: &[f64]) -> Vec<f64> {
    round(shares, demands, Duration::ZERO);
    round(shares, demands, SECOND)
}

#[test]
fn greedy_clients_divide_what_the_others_leave() {
    let shares = || limiting_reads(&[(EXPORT, 1200)]);
    assert_eq!(settled(&mut shares(), &[0.0]), [1200.0]);
    assert_eq!(settled(&mut shares(), &[GREEDY, 0.0, 0.0]), [1200.0, 400.0, 400.0]);
    assert_eq!(settled(&mut shares(), &[GREEDY, GREEDY, 200.0]), [500.0, 500.0, 400.0]);
    assert_eq!(settled(&mut shares(), &[GREEDY, 900.0]), [600.0, 600.0]);
}

#[test]
fn narrower_limit_leaves_the_rest_to_the_others() {
    let mut shares = limiting_reads(&[(EXPORT, 1200), (client(0), 100)]);
    assert_eq!(settled(&mut shares, &[GREEDY, GREEDY]), [100.0, 1100.0]);
}

#[test]
fn thousand_clients_get_the_limit_in_all_whether_idle_or_greedy() {
    for demand in [0.0, GREEDY] {
        let total: f64 = settled(&mut limiting_reads(&[(EXPORT, 10)]), &[demand; 1000]).iter().sum();
        assert!((9.0..11.0).contains(&total), "{total} for a demand of {demand}");
    }
}

#[test]
fn silent_client_loses_its_share() {
    let mut shares = limiting_reads(&[(EXPORT, 1200)]);
    assert_eq!(settled(&mut shares, &[GREEDY, GREEDY]), [600.0, 600.0]);
    assert_eq!(round(&mut shares, &[GREEDY], 2 * SECOND + MEMBER_TIMEOUT), [1200.0]);
}

#[test]
fn changed_limit_keeps_the_demands() {
    let mut shares = limiting_reads(&[(EXPORT, 1200)]);
    settled(&mut shares, &[GREEDY, GREEDY]);
    shares.follow(Some((0, 2)), || [(EXPORT, [100, 0, 0])].into());
    assert_eq!(round(&mut shares, &[GREEDY, GREEDY], 2 * SECOND), [50.0, 50.0]);
    shares.follow(Some((0, 3)), RateLimits::new);
    assert!(shares.is_empty());
}

#[test]
fn invalid_demand_counts_as_none() {
    let mut shares = limiting_reads(&[(EXPORT, 1200)]);
    assert_eq!(settled(&mut shares, &[GREEDY, f64::NAN, -5000.0]), [1200.0, 400.0, 400.0]);
}

#[test]
fn gateway_shares_an_export_with_its_mounts() {
    let mut shares = limiting_reads(&[(EXPORT, 1200)]);
    round(&mut shares, &[GREEDY], Duration::ZERO);
    let gateway = Member {
        session: SessionId::from_raw(9),
        subjects: vec![client(9)],
        is_gateway: true,
        demands: &[ClientRates::uniform(7, GREEDY)],
    };
    let expected = ClientRates { read_bytes_per_s: 600.0, ..ClientRates::uniform(7, f64::INFINITY) };
    assert_eq!(shares.divide(&gateway, SECOND), [expected]);
    assert_eq!(shares.divide(&Member { is_gateway: false, ..gateway }, SECOND), []);
}
