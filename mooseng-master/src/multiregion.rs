//! Placement across regions. Sharing one namespace among several regions is not implemented.

pub mod placement;
