//! The display form of a class, for both tables and JSON.
//!
//! A *state* is one of the stages for which a class can have a goal: create, keep, archive or trash.

use mooseng_protocol::pb;
use serde::Serialize;

use super::definition::Definition;
use crate::output;

/// A class.
#[derive(Debug, Serialize)]
pub(crate) struct Class {
    pub(super) id: u32,
    #[serde(flatten)]
    pub(super) definition: Definition,
    /// Objects that use it; `None` for the default class, whose objects are not counted.
    pub(super) objects: Option<u64>,
    /// The placement result of each state with its own goal.
    pub(super) states: Vec<State>,
}

/// How the online servers meet the goal of one state.
#[derive(Debug, Serialize)]
pub(super) struct State {
    pub(super) state: String,
    pub(super) goal: String,
    pub(super) fulfilled: bool,
    /// Copies that it asks for.
    pub(super) copies: u32,
    /// Copies placed on a matching server.
    pub(super) placed: u32,
    /// Copies placed on a non-matching server.
    pub(super) substituted: u32,
    /// Servers that match some copy.
    pub(super) matching: u32,
    pub(super) losses_survived: u32,
    pub(super) warnings: Vec<String>,
}

impl From<pb::ClassStatus> for Class {
    fn from(status: pb::ClassStatus) -> Self {
        let state = |fit: pb::ClassFit| State {
            state: fit.state,
            goal: fit.goal,
            fulfilled: fit.is_met,
            copies: fit.copies,
            placed: fit.placed,
            substituted: fit.substituted,
            matching: fit.matching,
            losses_survived: fit.losses_survived,
            warnings: fit.warnings,
        };
        Self {
            id: status.id,
            definition: status.class.unwrap_or_default().into(),
            objects: status.objects,
            states: status.fits.into_iter().map(state).collect(),
        }
    }
}

impl Class {
    /// Whether all of its states can be fulfilled.
    pub(super) fn is_fulfilled(&self) -> bool {
        self.states.iter().all(|state| state.fulfilled)
    }

    /// Formats a table row.
    pub(super) fn row(&self) -> Vec<String> {
        let definition = &self.definition;
        let goal = |goal: &Option<String>| goal.clone().unwrap_or_else(|| "-".into());
        let losses = self.states.iter().map(|state| state.losses_survived).min().unwrap_or(0);
        vec![
            definition.name.clone(),
            definition.keep.clone(),
            goal(&definition.create),
            goal(&definition.archive),
            goal(&definition.trash),
            self.objects.map_or_else(|| "-".into(), |objects| objects.to_string()),
            losses.to_string(),
            if self.is_fulfilled() { "yes".into() } else { "NO".into() },
        ]
    }

    /// The table header.
    pub(super) const HEAD: [&str; 8] =
        ["CLASS", "KEEP", "CREATE", "ARCHIVE", "TRASH", "OBJECTS", "TOLERATES", "FULFILLED"];

    /// Prints the placement results of its states.
    pub(super) fn print_states(&self) {
        let row = |state: &State| {
            vec![
                state.state.clone(),
                state.goal.clone(),
                state.matching.to_string(),
                format!("{} of {}", state.placed, state.copies),
                state.substituted.to_string(),
                state.losses_survived.to_string(),
            ]
        };
        let rows: Vec<_> = self.states.iter().map(row).collect();
        output::table(&["STATE", "GOAL", "SERVERS", "PLACED", "SUBSTITUTED", "TOLERATES"], &rows);
        for state in &self.states {
            for warning in &state.warnings {
                output::line(&format!("{}: {warning}", state.state));
            }
        }
    }
}
