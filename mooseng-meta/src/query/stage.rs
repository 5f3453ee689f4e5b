//! Queries about staged chunks.
