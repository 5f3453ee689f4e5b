//! The time to rebuild a lost hard disk of 20 TB. `--nocapture` prints the table of `docs/sizing.md`.

use mooseng_sim::rebuild::{Clients, Layout, Site};

const DISK_BYTES: u64 = 20_000_000_000_000;

/// Returns the hours for the whole disk, and the share of the disks' speed, from simulating this fraction of it.
fn rebuild(disks_per_server: usize, layout: Layout, clients: Clients, fraction: u64) -> (f64, f64) {
    let site = Site { servers: 10, disks_per_server, lost_bytes: DISK_BYTES / fraction, layout, clients };
    let seconds = site.rebuild(1).as_secs_f64();
    (seconds * fraction as f64 / 3600.0, site.time_at_full_speed().as_secs_f64() / seconds)
}

#[test]
fn repair_of_a_whole_disk_speeds_up_with_the_number_of_disks() {
    let fraction = if super::is_full_run() { 1 } else { 100 };
    let [few, many] = [3, 12].map(|disks| rebuild(disks, Layout::TwoCopies, Clients::Idle, fraction).0);
    println!("20 TB on 30 disks: {few:.1} hours; on 120: {many:.1}");
    assert!(few / many > 3.0, "{few:.1} and {many:.1} hours");
}

#[test]
fn repair_keeps_its_share_of_any_number_of_disks() {
    let sizes: &[(usize, u64)] =
        if super::is_full_run() { &[(4, 40), (12, 20), (36, 10)] } else { &[(4, 400)] };
    for &(disks, fraction) in sizes {
        for layout in [Layout::TwoCopies, Layout::Shards(4)] {
            for (clients, share_min) in [(Clients::Idle, 0.7), (Clients::Saturating, 0.3)] {
                let (hours, share) = rebuild(disks, layout, clients, fraction);
                println!(
                    "10 x {disks} disks, {layout:?}, {clients:?}: {hours:.1} hours, {share:.2} of the disks"
                );
                assert!(share >= share_min, "{disks} disks, {layout:?}, {clients:?}: {share:.2}");
            }
        }
    }
}
