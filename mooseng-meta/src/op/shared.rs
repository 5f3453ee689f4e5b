//! The local side of a shared directory: its rows, and the versions that clients' commands make.

mod attributes;
mod capture;
mod displaced;
pub(crate) mod limits;
pub(crate) mod moves;
mod rows;
#[cfg(test)]
mod tests;
mod versions;

pub(crate) use self::attributes::apply_attributes;
#[cfg(test)]
pub(crate) use self::attributes::attributes_of;
pub(crate) use self::capture::{record, record_edit, record_root};
pub(crate) use self::displaced::make_directory;
