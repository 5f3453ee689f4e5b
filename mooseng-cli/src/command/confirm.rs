//! The question before a destructive change.

use std::io::IsTerminal as _;

use anyhow::{anyhow, ensure};

use crate::exit::Exit;
use crate::output;

/// Asks whether to do `action`, which has this `consequence`. Without a terminal it fails, and names `--yes`.
pub(super) fn confirm(action: &str, consequence: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Exit::Usage.error(anyhow!("{consequence}: to {action}, confirm with --yes")));
    }
    output::note(&format!("{consequence}; {action}? [y/N]"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
    Ok(())
}
