//! Finds new documented types that could not gain a field or a variant, in rustdoc's JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Crate {
    root: u64,
    index: BTreeMap<u64, Item>,
}

#[derive(Deserialize)]
struct Item {
    name: Option<String>,
    visibility: Value,
    attrs: Vec<Value>,
    span: Value,
    inner: Value,
}

/// The paths of a crate's items. One item may have several.
type Paths = BTreeMap<u64, BTreeSet<String>>;

pub(super) fn findings(old: &Path, new: &Path) -> Result<Vec<String>> {
    let read = |path: &Path| -> Result<Crate> {
        serde_json::from_slice(&std::fs::read(path)?).with_context(|| format!("parse {}", path.display()))
    };
    let (old, new) = (read(old)?, read(new)?);
    let released: BTreeSet<_> = old.paths().into_values().flatten().collect();
    ensure!(released.len() > 1, "no public item was found: the format of rustdoc's JSON has changed");
    let added = new.paths().into_iter().filter(|(_, paths)| paths.is_disjoint(&released));
    let closed = added.filter_map(|(id, paths)| {
        let item = new.index.get(&id).filter(|item| new.is_exhaustive(item))?;
        let file = item.span["filename"].as_str().unwrap_or_default();
        Some(format!("new_type_is_exhaustive: {} in {file}", paths.first()?))
    });
    Ok(closed.collect())
}

impl Item {
    fn is_documented(&self) -> bool {
        self.visibility == "public" && !self.attrs.iter().any(|it| it["other"] == "#[doc(hidden)]")
    }
}

impl Crate {
    fn paths(&self) -> Paths {
        let mut paths = Paths::new();
        let mut pending = vec![(self.root, "crate".to_owned())];
        while let Some((id, path)) = pending.pop() {
            let Some(item) = self.index.get(&id) else { continue };
            if !paths.entry(id).or_default().insert(path.clone()) {
                continue;
            }
            for (id, child) in self.items(&item.inner["module"]["items"]).filter(|it| it.1.is_documented()) {
                let import = &child.inner["use"];
                let id = import["id"].as_u64().unwrap_or(id);
                let name = import["name"].as_str().or(child.name.as_deref()).unwrap_or_default();
                pending.push((
                    id,
                    if import["is_glob"] == true { path.clone() } else { format!("{path}::{name}") },
                ));
            }
        }
        paths
    }

    fn items<'a>(&'a self, ids: &'a Value) -> impl Iterator<Item = (u64, &'a Item)> {
        let ids = ids.as_array().into_iter().flatten().filter_map(Value::as_u64);
        ids.filter_map(|id| Some((id, self.index.get(&id)?)))
    }

    /// A struct with a private field can grow as it is.
    fn is_exhaustive(&self, item: &Item) -> bool {
        let kind = &item.inner["struct"]["kind"];
        let mut fields = self.items(&kind["plain"]["fields"]).chain(self.items(&kind["tuple"]));
        let has_literal = !kind.is_null() && fields.all(|(_, field)| field.visibility == "public");
        (has_literal || item.inner["enum"].is_object())
            && item.is_documented()
            && !item.attrs.iter().any(|it| it == "non_exhaustive")
    }
}
