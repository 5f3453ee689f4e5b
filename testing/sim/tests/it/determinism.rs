//! A seed repeats a run exactly.

use mooseng_sim::{Shape, run};

use crate::is_full_run;

fn check_traces(shape: Shape) {
    let seeds = if is_full_run() { 5 } else { 2 };
    let traces: Vec<_> = (1..=seeds).map(|seed| run(seed, shape, None).trace).collect();
    let again: Vec<_> = (1..=seeds).map(|seed| run(seed, shape, None).trace).collect();
    assert_eq!(traces, again, "shape {}", shape.name());
    let mut different = traces.clone();
    different.sort_unstable();
    different.dedup();
    assert_eq!(different.len(), traces.len(), "two seeds of shape {} gave the same trace", shape.name());
}

#[test]
fn seed_determines_the_trace() {
    std::thread::scope(|scope| drop(Shape::ALL.map(|shape| scope.spawn(move || check_traces(shape)))));
}
