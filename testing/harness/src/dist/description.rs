//! `packaging/package.toml`, from which both packages are built.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Description {
    pub(super) maintainer: String,
    pub(super) summary: String,
    #[serde(rename = "description")]
    pub(super) text: String,
    pub(super) configuration: Vec<String>,
    pub(super) requires: Names,
    pub(super) triggers: Names,
}

/// The same things, as each package manager names them.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Names {
    pub(super) deb: Vec<String>,
    pub(super) rpm: Vec<String>,
}

impl Description {
    pub(super) fn read(root: &Path) -> Result<Self> {
        let path = root.join("packaging/package.toml");
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        toml::from_str(&text).with_context(|| format!("read {}", path.display()))
    }
}
