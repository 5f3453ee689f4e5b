//! Tests of the failover decisions, on a timeline of three regions.

use super::*;

/// A leader that applies its own decisions.
struct Timeline {
    failover: Failover,
    now: Duration,
    state: RegionState,
    policy: LossPolicy,
    regions: Vec<RegionView<'static>>,
    chunks: Chunks,
}

fn degraded(region: &str) -> RegionState {
    RegionState::Degraded { region: region.into(), by_operator: false }
}

impl Timeline {
    fn new(policy: LossPolicy) -> Self {
        let region = |name| RegionView { name, heard: None, is_up: true, is_serving: true, is_cut: false };
        let (failover, regions) = (Failover::default(), ["a", "b", "c"].map(region).into());
        let (state, chunks) = (RegionState::Protected, Chunks::Clean);
        let mut timeline = Self { failover, now: Duration::ZERO, state, policy, regions, chunks };
        timeline.after(10_000);
        timeline
    }

    fn set_up(&mut self, region: usize, is_up: bool) {
        self.regions[region] = RegionView { is_up, is_serving: is_up, ..self.regions[region] };
    }

    fn after(&mut self, ms: u64) -> RegionState {
        for _ in 0..ms / 100 {
            self.now += Duration::from_millis(100);
            self.regions.iter_mut().filter(|it| it.is_up).for_each(|it| it.heard = Some(self.now));
            let Self { state, policy, regions, chunks, .. } = self;
            let seen = Observation { state, policy: *policy, regions, chunks: *chunks };
            if let Some(next) = self.failover.decide(self.now, &seen) {
                self.state = next;
            }
        }
        self.state.clone()
    }

    fn blocked(&mut self, region: &str, fault: Fault, committed: u32) -> Advice {
        let (chunk, committed) =
            ((InodeId::ROOT, ChunkIndex::from_raw(0)), ChunkVersion::from_raw(committed));
        self.failover.advise(
            self.now,
            (&self.state, self.policy),
            Blocked { chunk, committed, region, fault },
        )
    }

    fn cut_off(&mut self, region: &str) -> Advice {
        assert_eq!(self.blocked(region, Fault::Link, 1), Advice::Retry);
        self.after(2500);
        let expected = if self.policy == LossPolicy::Auto { Advice::Wait } else { Advice::Retry };
        assert_eq!(self.blocked(region, Fault::Link, 1), expected);
        self.after(500);
        self.blocked(region, Fault::Link, 1)
    }
}

#[test]
fn silent_region_is_lost_and_recovers_after_a_clean_pass() {
    let mut it = Timeline::new(LossPolicy::Auto);
    it.set_up(1, false);
    assert_eq!(it.after(4900), RegionState::Protected);
    assert_eq!(it.blocked("b", Fault::Absent, 1), Advice::Wait);
    assert_eq!(it.after(100), degraded("b"));
    assert_eq!(it.after(60_000), degraded("b"));
    it.set_up(1, true);
    it.chunks = Chunks::Dependent;
    assert_eq!(it.after(2900), degraded("b"));
    assert_eq!(it.after(20_000), RegionState::Recovering);
    it.chunks = Chunks::Unknown;
    assert_eq!(it.after(1000), RegionState::Recovering);
    it.chunks = Chunks::Clean;
    assert_eq!(it.after(100), RegionState::Protected);
}

#[test]
fn only_an_operator_declares_a_loss_under_wait() {
    let mut it = Timeline::new(LossPolicy::Wait);
    assert_eq!(it.cut_off("b"), Advice::Retry, "the link may return");
    it.set_up(1, false);
    assert_eq!(it.after(60_000), RegionState::Protected);
    it.set_up(1, true);
    let declared = RegionState::Degraded { region: "b".into(), by_operator: true };
    it.state = declared.clone();
    assert_eq!(it.after(600_000), declared, "the leader never saw the fault");
    it.set_up(1, false);
    it.after(6000);
    it.set_up(1, true);
    assert_eq!(it.after(4000), RegionState::Protected);
}

#[test]
fn one_failed_server_needs_no_operator() {
    let mut it = Timeline::new(LossPolicy::Wait);
    assert_eq!(it.blocked("b", Fault::Server, 1), Advice::Wait);
    assert_eq!(it.after(500), RegionState::Recovering);
    assert_eq!(it.blocked("b", Fault::Server, 1), Advice::Shrink);
    assert_eq!(it.blocked("b", Fault::Absent, 1), Advice::Wait, "recovery excuses no region");
    assert_eq!(it.after(3000), RegionState::Protected);
}

#[test]
fn cut_link_has_one_loser_until_it_is_restored() {
    let mut it = Timeline::new(LossPolicy::Auto);
    (it.regions[0].is_cut, it.regions[1].is_cut) = (true, true);
    assert_eq!(it.cut_off("b"), Advice::Wait);
    assert_eq!(it.after(600_000), degraded("b"));
    (it.regions[0].is_cut, it.regions[1].is_cut) = (false, false);
    assert_eq!(it.after(4000), RegionState::Protected);
}

#[test]
fn ends_of_a_cut_link_take_turns_once_no_chunk_is_exposed() {
    let mut it = Timeline::new(LossPolicy::Auto);
    (it.regions[0].is_cut, it.regions[1].is_cut) = (true, true);
    it.cut_off("b");
    it.chunks = Chunks::Dependent;
    it.after(20_000);
    it.cut_off("a");
    assert_eq!(it.after(500), degraded("b"));
    it.chunks = Chunks::Clean;
    assert_eq!(it.after(500), degraded("a"));
    it.cut_off("b");
    assert_eq!(it.after(500), degraded("a"), "its turn has only begun");
}

#[test]
fn cut_that_the_masters_confirm_needs_no_second_attempt() {
    let mut it = Timeline::new(LossPolicy::Auto);
    assert_eq!(it.blocked("b", Fault::Cut, 1), Advice::Wait);
    assert_eq!(it.after(1000), RegionState::Protected);
    assert_eq!(it.blocked("b", Fault::Cut, 1), Advice::Wait);
    assert_eq!(it.after(100), degraded("b"));
}

#[test]
fn invisible_cut_is_retried_less_and_less_often() {
    let mut it = Timeline::new(LossPolicy::Auto);
    for pause_ms in [10_000, 20_000, 40_000, 80_000, 80_000] {
        it.cut_off("b");
        assert_eq!(it.after(pause_ms), degraded("b"));
        assert_eq!(it.after(500), RegionState::Protected);
    }
}

#[test]
fn failures_with_commits_between_them_prove_nothing() {
    let mut it = Timeline::new(LossPolicy::Auto);
    for committed in 1..9 {
        assert_eq!(it.blocked("b", Fault::Link, committed), Advice::Retry);
        assert_eq!(it.after(4000), RegionState::Protected);
    }
}

#[test]
fn real_loss_displaces_a_region_that_is_up() {
    let mut it = Timeline::new(LossPolicy::Auto);
    it.regions[1].is_cut = true;
    it.cut_off("b");
    assert_eq!(it.after(100), degraded("b"));
    it.chunks = Chunks::Unknown;
    it.set_up(2, false);
    assert_eq!(it.after(5500), degraded("c"));
}

#[test]
fn leader_without_any_contact_blames_no_region() {
    let mut it = Timeline::new(LossPolicy::Auto);
    (0..3).for_each(|region| it.set_up(region, false));
    assert_eq!(it.after(60_000), RegionState::Protected);
    it.failover = Failover::default();
    it.set_up(0, true);
    assert_eq!(it.after(1900), RegionState::Protected, "a new leader lets the servers reconnect");
    assert_eq!(it.after(300), degraded("b"));
}
