//! Erasure-coded chunks: encoding pieces into shards, reading stripes, and patches. Pure.

pub(crate) mod patch;
pub(crate) mod pieces;
pub(crate) mod split;
pub(crate) mod stripe;
