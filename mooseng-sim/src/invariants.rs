//! The invariants, one per file, each with its source.

mod accepted_is_stored;
mod acked_is_durable;
mod applied_once;
mod consistent;
mod deletion;
mod election_safety;
mod format_is_supported;
mod heals;
mod kill_keeps_copies;
mod leader_completeness;
mod lease_is_exclusive;
mod log_matching;
mod no_lost_name;
mod no_write_hole;
mod replicas_agree;
mod state_machine_safety;

pub(crate) use accepted_is_stored::{Recording, accepted_is_stored};
pub(crate) use acked_is_durable::{check_tree, compare};
pub(crate) use applied_once::same_reply;
pub(crate) use consistent::consistent;
pub(crate) use deletion::{CopyEvent, Quarantined, Verified};
pub(crate) use election_safety::Elections;
pub(crate) use format_is_supported::{FormatIsSupported, is_served, supports_version};
pub(crate) use heals::{CopiesOnDisk, all_copies_exist, heals, is_expendable, no_orphan_chunk};
pub(crate) use kill_keeps_copies::{CopyOnDisk, kill_keeps_copies};
pub(crate) use leader_completeness::LeaderCompleteness;
pub(crate) use lease_is_exclusive::lease_is_exclusive;
pub(crate) use log_matching::{Appended, LogMatching};
pub(crate) use no_lost_name::same_entries;
pub(crate) use no_write_hole::no_write_hole;
pub(crate) use replicas_agree::{Contents, replicas_agree};
pub(crate) use state_machine_safety::{Applied, same_rows};
