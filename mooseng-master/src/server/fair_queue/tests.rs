//! Tests of the leader's order, with clients that send their next request as soon as a turn has answered one.

use super::*;

const CHEAP: Duration = Duration::from_micros(10);
const DEAR: Duration = Duration::from_millis(2);

/// A leader whose items are the costs of requests.
#[derive(Default)]
struct Leader {
    queue: FairQueue<usize, Duration>,
    now: Duration,
}

impl Leader {
    fn connect(&mut self, client: usize, connections: usize, cost: Duration) {
        for _ in 0..connections {
            self.queue.push(client, cost);
        }
    }

    /// Returns the clients and the costs of the requests that one turn serves.
    fn turn(&mut self, other_work: Duration) -> Vec<(usize, Duration)> {
        let mut served = Vec::new();
        self.queue.count_other_work(other_work);
        self.queue.begin_turn();
        while let Some(next) = self.queue.pop() {
            self.now += next.item;
            self.queue.charge(next.client, next.item, self.now);
            served.push((next.client, next.item));
        }
        served
    }

    fn greedy_turn(&mut self) -> Vec<(usize, Duration)> {
        let served = self.turn(Duration::ZERO);
        for (client, cost) in &served {
            self.queue.push(*client, *cost);
        }
        served
    }
}

#[test]
fn clients_get_equal_time_whatever_their_connections_and_requests() {
    let mut leader = Leader::default();
    leader.connect(0, 32, DEAR);
    leader.connect(1, 1000, CHEAP);
    leader.connect(2, 8, CHEAP);
    let mut times = [Duration::ZERO; 3];
    for _ in 0..10_000 {
        for (client, cost) in leader.greedy_turn() {
            times[client] += cost;
        }
    }
    let spread = times.iter().max().unwrap().abs_diff(*times.iter().min().unwrap());
    assert!(times[0] > 100 * DEAR && spread <= 2 * DEAR, "{times:?}");
}

#[test]
fn quiet_request_is_served_in_the_next_turn_which_is_short() {
    for cost in [CHEAP, DEAR] {
        let mut leader = Leader::default();
        leader.connect(0, 32, cost);
        for _ in 0..100 {
            leader.greedy_turn();
            leader.queue.push(1, CHEAP);
            let served = leader.turn(Duration::ZERO);
            assert_eq!(served[0], (1, CHEAP));
            let after_it: Duration = served[1..].iter().map(|(_, cost)| *cost).sum();
            assert!(after_it <= QUANTUM, "{served:?}");
            leader.connect(0, served.len() - 1, cost);
        }
    }
}

#[test]
fn lone_client_gets_whole_turns_once_the_others_are_forgotten() {
    let mut leader = Leader::default();
    for client in 1..=1000 {
        leader.connect(client, 1, CHEAP);
    }
    leader.turn(Duration::ZERO);
    leader.connect(0, 32, DEAR);
    assert_eq!(leader.greedy_turn().len(), 1);
    while leader.now < 3 * ACTIVE_FOR {
        leader.greedy_turn();
    }
    assert_eq!(leader.greedy_turn().len(), 32);
    assert_eq!([leader.queue.accounts.len(), leader.queue.expiries.len(), leader.queue.len()], [1, 1, 32]);
}

#[test]
fn similar_requests_of_many_clients_share_a_turn() {
    let mut leader = Leader::default();
    for client in 0..50 {
        leader.connect(client, 1, 2 * QUANTUM);
    }
    for _ in 0..10 {
        assert_eq!(leader.greedy_turn().len(), 50);
    }
}

#[test]
fn idle_client_saves_no_time() {
    let mut leader = Leader::default();
    leader.connect(1, 1, CHEAP);
    leader.turn(Duration::ZERO);
    leader.connect(0, 32, DEAR);
    for _ in 0..100 {
        leader.greedy_turn();
    }
    leader.connect(1, 32, DEAR);
    let served: Vec<_> = (0..10).flat_map(|_| leader.greedy_turn()).collect();
    let of_first = served.iter().filter(|(client, _)| *client == 0).count();
    assert!(served.len() >= 10 && of_first.abs_diff(served.len() / 2) <= 1, "{served:?}");
}

#[test]
fn clients_get_as_much_time_as_background_work() {
    let mut leader = Leader::default();
    leader.connect(1, 1, CHEAP);
    leader.connect(0, 1000, CHEAP);
    assert_eq!(leader.turn(100 * CHEAP).len(), 100);
}
