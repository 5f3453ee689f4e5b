//! An empty development dependency of every crate, which gives all tests the same features of outside crates.
//!
//! Cargo derives features from the selected packages. Without this crate, `cargo test -p NAME` would rebuild most
//! dependencies after a build of the workspace. The check `crate_builds` fails if the manifest is incomplete.
