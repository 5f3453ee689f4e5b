//! Tests of the throttle. Their shares are so small that no debt is repaid while they run.

use mooseng_env::SystemClock;
use mooseng_types::TimeNs;

use super::*;
use crate::ClientError;

const EXPORT_ID: u32 = 7;
const LARGE: u64 = 1 << 40;

#[derive(Debug)]
struct StoppedClock;

impl Clock for StoppedClock {
    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }

    fn wall(&self) -> TimeNs {
        TimeNs::default()
    }

    fn sleep(&self, _duration: Duration) {}
}

fn limited(export: u32) -> Arc<Throttle> {
    let throttle = Throttle::new(Arc::new(SystemClock::default()));
    throttle.adopt(CellId::ROOT, &[ClientRates::uniform(export, 1.0)]);
    throttle
}

/// Whether a call would have to wait.
fn waits(throttle: &Throttle, resource: Resource) -> bool {
    interrupt::within(Duration::ZERO, || throttle.wait(resource, 0, || Ok(AfterWait::Wait))).is_err()
}

#[test]
fn debt_delays_only_calls_for_the_same_resource() {
    let throttle = limited(WHOLE_CLIENT);
    throttle.wait(Resource::Read, LARGE, || unreachable!("there is no debt yet")).unwrap();
    assert!(waits(&throttle, Resource::Read) && !waits(&throttle, Resource::Write));
    throttle.refund(Resource::Read, LARGE);
    assert!(!waits(&throttle, Resource::Read));
}

#[test]
fn export_of_a_gateway_does_not_delay_the_others() {
    let throttle = limited(EXPORT_ID);
    let payer = |id| Payer::Export(ExportId::from_raw(id));
    payer(EXPORT_ID).run(|| throttle.charge(Resource::Requests, LARGE));
    assert!(payer(EXPORT_ID).run(|| waits(&throttle, Resource::Requests)));
    assert!(!payer(EXPORT_ID + 1).run(|| waits(&throttle, Resource::Requests)));
    assert!(!waits(&throttle, Resource::Requests));
}

#[test]
fn raising_or_removing_the_limit_frees_a_waiting_call() {
    for shares in [vec![ClientRates::uniform(WHOLE_CLIENT, 1e18)], Vec::new()] {
        let throttle = limited(WHOLE_CLIENT);
        throttle.charge(Resource::Write, LARGE);
        let mut polls = 0;
        let change_limit = || {
            polls += 1;
            throttle.adopt(CellId::ROOT, &shares);
            Ok(AfterWait::Wait)
        };
        throttle.wait(Resource::Write, 1, change_limit).unwrap();
        assert_eq!(polls, 1);
    }
}

#[test]
fn call_that_overtakes_is_charged_and_one_that_fails_is_not() {
    let throttle = limited(WHOLE_CLIENT);
    throttle.charge(Resource::Write, LARGE);
    assert!(throttle.wait(Resource::Write, 4 * LARGE, || Err(ClientError::Closed)).is_err());
    throttle.wait(Resource::Write, 2 * LARGE, || Ok(AfterWait::Overtake)).unwrap();
    throttle.refund(Resource::Write, LARGE);
    assert!(waits(&throttle, Resource::Write));
    throttle.refund(Resource::Write, LARGE);
    assert!(!waits(&throttle, Resource::Write));
}

#[test]
fn call_may_overtake_before_its_first_sleep() {
    let throttle = Throttle::new(Arc::new(StoppedClock));
    throttle.adopt(CellId::ROOT, &[ClientRates::uniform(WHOLE_CLIENT, 1.0)]);
    throttle.charge(Resource::Read, LARGE);
    // The clock stands still, so a call that first waited for a poll would wait until it is interrupted.
    let overtake = || throttle.wait(Resource::Read, 1, || Ok(AfterWait::Overtake));
    interrupt::within(Duration::from_secs(10), overtake).unwrap();
}
