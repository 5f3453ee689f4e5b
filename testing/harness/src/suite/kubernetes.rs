//! Installs the chart in a real Kubernetes. Its only node is a guest; the control plane and MooseNG run outside that.

use std::fs;
use std::process::Command;

use anyhow::Result;

use super::kernels::guest::{Guest, Userland};
use super::kernels::systems::LINUX_6_12;
use super::{Context, Outcome, csi, minutes};
use crate::conda::python;
use crate::shell;

const TOOLS: [&str; 6] = [
    "python=3.12",
    "kubernetes-server=1.34",
    "kubernetes-node=1.34",
    "kubernetes-client=1.34",
    "kubernetes-helm",
    "etcd",
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !cfg!(target_arch = "x86_64")
        || !rustix::process::geteuid().is_root()
        || !shell::has_program("micromamba")
    {
        return Ok(Outcome::Skipped("needs root on x86-64, and micromamba to install Kubernetes".into()));
    }
    let guest = Guest::prepare(context, LINUX_6_12, Userland::Host)?;
    guest.set_job("kubelet.sh", &[])?;
    // Any other program counts as an upgrade.
    let (newer, images) = (context.scratch.join("newer"), guest.shared.join("images"));
    let mut mark = Command::new("objcopy");
    mark.current_dir(&context.root).args(["--add-section", ".newer=LICENSE"]);
    shell::stdout(mark.arg(&context.binary).arg(&newer))?;
    for (name, binary) in [("mooseng", &context.binary), ("newer", &newer)] {
        fs::rename(csi::image(context, binary, &images)?, images.join(format!("{name}.tar")))?;
    }
    let (mut script, emulator) =
        (python(&context.root, "kubernetes", &TOOLS, "kubernetes/check_pods.py")?, guest.emulator());
    script.current_dir(&guest.shared).env("ROOT", &context.root).env("MOOSENG", &context.binary);
    shell::visible(script.arg(emulator.get_program()).args(emulator.get_args()), minutes(80))?;
    Ok(Outcome::Passed)
}
