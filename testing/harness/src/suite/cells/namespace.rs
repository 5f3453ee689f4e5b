//! What programs see of cells: one tree in every mount, boundaries that names cannot cross, and locks.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::regions::{Proxied, REGIONS, Stretched as _, daemons};
use crate::shell;
use crate::suite::locks::process::Process;
use crate::suite::testbed::{expect_errno, expect_tree, write_synced, write_tree};

/// One mount writes to three cells, and the others read the same tree. A cell's chunks stay in its region.
pub(super) fn trees(regions: &Proxied, files: usize, seed: u64) -> Result<()> {
    let (cluster, top) = (&regions.cluster, regions.mount_point("east").join("trees"));
    fs::create_dir_all(top.join("deep"))?;
    let cells = [("east", "east"), ("deep/north", "north")];
    for (name, region) in cells {
        cluster.admin(&["cell", "create", &format!("/trees/{name}"), "--region", region])?;
    }
    for (name, number) in ["stretched", "east", "deep/north"].into_iter().zip(0..) {
        write_tree(&top.join(name), files, seed.wrapping_add(number))?;
    }
    let written = crate::tree::digest(&top)?;
    for region in REGIONS {
        expect_tree(&regions.mount_point(region).join("trees"), &written)?;
    }
    for (name, region) in cells {
        let holders = cluster.holders(&top.join(name).join("large"))?;
        let is_at_home = holders.len() == 2 && holders.iter().all(|name| daemons(region).contains(name));
        ensure!(is_at_home, "a file of a cell in {region} is on {holders:?}");
    }
    let inode = |name: &str| fs::metadata(top.join(name)).map(|it| it.ino());
    ensure!(inode("deep/north/..")? == inode("deep")?, "`..` does not leave the cell");
    Ok(())
}

pub(super) fn boundaries(regions: &Proxied) -> Result<()> {
    let top = regions.mount_point("west");
    let path = |name: &str| top.join(name);
    for name in ["pinned/parent", "plain"] {
        fs::create_dir_all(path(name))?;
    }
    regions.cluster.admin(&["cell", "create", "/pinned/parent/cell", "--region", "west"])?;
    let exchange = |from: &str, to: &str| {
        renameat_with(CWD, path(from), CWD, path(to), RenameFlags::EXCHANGE).map_err(std::io::Error::from)
    };
    for name in ["pinned/parent/cell", "pinned/parent", "pinned"] {
        expect_errno(&format!("rename {name}"), fs::rename(path(name), path("other")), libc::EBUSY)?;
        expect_errno(&format!("replace {name}"), fs::rename(path("plain"), path(name)), libc::EBUSY)?;
        expect_errno(&format!("exchange {name}"), exchange("plain", name), libc::EBUSY)?;
        expect_errno(&format!("rmdir {name}"), fs::remove_dir(path(name)), libc::EBUSY)?;
    }
    let files = ["plain/file", "pinned/parent/cell/file", "local/file"];
    files.iter().try_for_each(|name| write_synced(&path(name), name.as_bytes()))?;
    for (from, to) in files.iter().flat_map(|from| files.iter().map(move |to| (*from, *to))) {
        let (what, new) = (format!("{from} to {to}"), path(&format!("{to}.new")));
        if from == to {
            fs::hard_link(path(from), &new)?;
            fs::rename(&new, path(&format!("{to}.link")))?;
        } else {
            expect_errno(&format!("rename {what}"), fs::rename(path(from), &new), libc::EXDEV)?;
            expect_errno(&format!("link {what}"), fs::hard_link(path(from), &new), libc::EXDEV)?;
            expect_errno(&format!("exchange {what}"), exchange(from, to), libc::EXDEV)?;
        }
    }
    for name in files {
        ensure!(fs::read(path(name))? == name.as_bytes(), "a refused call changed {name}");
    }
    // `mv` copies, with `copy_file_range` if it can.
    write_synced(&path("local/moved"), &[5; 200_000])?;
    shell::stdout(Command::new("mv").arg(path("local/moved")).arg(path("pinned/parent/cell")))?;
    let is_moved =
        fs::read(path("pinned/parent/cell/moved"))? == [5; 200_000] && !path("local/moved").exists();
    ensure!(is_moved, "`mv` did not move a file to another cell");
    Ok(())
}

pub(super) fn locks(regions: &Proxied) -> Result<()> {
    let [home, away] = ["east", "west"].map(|region| regions.mount_point(region));
    for (class, name) in [("posix", "local/posix.lock"), ("flock", "local/flock.lock")] {
        let (mut holder, mut next) = (Process::with_file(&home, name)?, Process::with_file(&away, name)?);
        holder.run(&format!("try f {class} exclusive 0 0"))?;
        holder.run("write f guarded")?;
        next.fails(&format!("try f {class} shared 0 0"), libc::EAGAIN)?;
        let path = away.join(name).to_string_lossy().into_owned();
        for selection in [&[][..], &[path.as_str()]] {
            let listed: serde_json::Value =
                regions.cluster.admin_json(&[&["lock", "list"], selection].concat())?;
            let mut locks = listed["locks"].as_array().into_iter().flatten();
            ensure!(locks.any(|lock| lock["state"] == "held"), "`lock list {selection:?}` shows {listed}");
        }
        next.send(&format!("wait f {class} exclusive 0 0"))?;
        holder.run("close f")?;
        next.succeeds("a wait for a lock in a cell")?;
        next.expect("read f", "ok guarded")?;
    }
    Ok(())
}
