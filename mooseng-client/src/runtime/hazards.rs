//! The settings of a mount's machine that endanger its users. Keep-alives report them to the masters.

use mooseng_protocol::schema::MountHazard;
use parking_lot::Mutex;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hazard {
    ExportWithoutOption,
    ExportWithDelegations,
    RequestTimeout,
    StaleSecret,
}

impl From<Hazard> for MountHazard {
    fn from(hazard: Hazard) -> Self {
        match hazard {
            Hazard::ExportWithoutOption => Self::ExportWithoutOption,
            Hazard::ExportWithDelegations => Self::ExportWithDelegations,
            Hazard::RequestTimeout => Self::RequestTimeout,
            Hazard::StaleSecret => Self::StaleSecret,
        }
    }
}

/// The present hazards, shared by the clients of all cells.
#[derive(Debug, Default)]
pub(crate) struct Hazards(Mutex<Vec<Hazard>>);

impl Hazards {
    /// Replaces the hazards, and logs the new ones.
    pub(crate) fn set(&self, found: &[Hazard]) {
        let earlier = std::mem::replace(&mut *self.0.lock(), found.into());
        for hazard in found.iter().filter(|hazard| !earlier.contains(hazard)) {
            let (problem, remedy) = mooseng_protocol::health::describe_hazard((*hazard).into());
            tracing::warn!("this client {problem}. {remedy}");
        }
    }

    pub(super) fn to_wire(&self) -> Vec<i32> {
        self.0.lock().iter().map(|hazard| MountHazard::from(*hazard).into()).collect()
    }
}
