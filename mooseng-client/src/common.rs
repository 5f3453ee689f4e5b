//! What all layers share: settings, errors, argument types, cancellation and the ledger.

pub(crate) mod config;
pub(crate) mod error;
pub(crate) mod file_request;
pub(crate) mod interrupt;
pub(crate) mod ledger;
pub(crate) mod program;
pub(crate) mod types;
