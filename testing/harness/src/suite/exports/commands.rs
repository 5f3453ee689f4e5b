//! The `export` commands.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Bed, expect_content, names};
use crate::suite::testbed::{LIMIT, eventually, write_synced};
use crate::{mounts, shell};

fn listed(bed: &Bed, name: &str) -> Result<Option<Value>> {
    let list: Value = bed.cluster.admin_json(&["export", "list"])?;
    Ok(list["exports"].as_array().context("no exports")?.iter().find(|it| it["name"] == name).cloned())
}

pub(super) fn state(bed: &Bed, name: &str) -> Result<Value> {
    Ok(listed(bed, name)?.with_context(|| format!("{name} is not listed"))?["state"].clone())
}

pub(super) fn create(bed: &Bed) -> Result<()> {
    let full = bed.directory("made")?;
    write_synced(&full.join("file"), b"x")?;
    let (file, taken) = (bed.credential("made"), bed.credential("taken"));
    fs::write(&taken, "precious")?;
    for (path, flags, reason) in [
        ("/made", ["--output", &taken], "never replaced"),
        ("/made", ["--output", &format!("{file}/below")], "No such file"),
        ("/made/none", ["--output", &file], "no such file"),
        ("/made/file", ["--output", &file], "not a directory"),
        ("/made", ["--anon-uid", "0"], "between 1 and"),
        ("/made", ["--network", "10.0.0.0/33"], "prefix length"),
    ] {
        bed.cluster.refuses(&[&["export", "create", "made", path], &flags[..]].concat(), reason)?;
    }
    bed.cluster.refuses(&["export", "create", "client-key", "/made"], "choose another name")?;
    bed.create("made", "made", &["--dry-run"])?;
    expect_content(taken.as_ref(), b"precious")?;
    ensure!(listed(bed, "made")?.is_none() && !fs::exists(&file)?, "a refused command has left something");

    // The path is on a mount this time, and the printed command must work.
    let printed =
        bed.cluster.admin(&["export", "create", "made", &full.to_string_lossy(), "--output", &file])?;
    ensure!(printed.contains("/made, writable, from any address; root acts as uid 65534"), "{printed}");
    ensure!(fs::metadata(&file)?.mode() & 0o777 == 0o600, "others can read the credential");
    bed.cluster.refuses(&["export", "create", "made", "/made"], "mooseng cert issue")?;
    let (point, log) = (bed.scratch.join("printed"), bed.scratch.join("printed.log"));
    fs::create_dir(&point)?;
    let command = printed.split_once("with: mooseng ").context("no mount command")?.1;
    let command = format!(
        "{} -o log_file={}",
        command.replace(" DIR ", &format!(" {} ", point.display())),
        log.display()
    );
    let words: Vec<&str> = command.split_whitespace().collect();
    shell::stdout(std::process::Command::new(bed.cluster.mooseng(&[]).get_program()).args(words))?;
    let found = names(&point);
    mounts::unmount(&point);
    ensure!(found? == ["file"]);
    Ok(())
}

pub(super) fn list(bed: &Bed) -> Result<()> {
    fs::create_dir(bed.full("listed"))?;
    bed.create("listed", "listed", &[])?;
    ensure!(state(bed, "listed")? == "active");
    fs::rename(bed.full("listed"), bed.full("listed-2"))?;
    fs::create_dir(bed.full("listed"))?;
    let table = bed.cluster.admin(&["export", "list"])?;
    ensure!(table.contains("now at /listed-2") && table.contains("\nclient-key "), "{table}");
    fs::remove_dir(bed.full("listed-2"))?;
    eventually("the directory to be gone", || {
        let state = state(bed, "listed")?;
        ensure!(state == "gone" || state == "in_trash", "it is {state}");
        Ok(())
    })
}

pub(super) fn import(bed: &Bed) -> Result<()> {
    let full = bed.directory("imported")?;
    let (file, directory) = (bed.scratch.join("mfsexports.cfg"), bed.scratch.join("credentials"));
    let words = ["export", "import", &file.to_string_lossy(), "--output-dir", &directory.to_string_lossy()];
    let text = "\u{feff}# ours\r\n127.0.0.1 - 127.0.0.6\t/imported\tRW,maproot=7:8,password=hunter2,umask=0027\r\n\
                127.0.0.1 /imported\r\n* . rw\r\n";
    for (last, reason) in [("* /imported/none", "line 5: /imported/none"), ("* / rx", "line 5: option 1")] {
        fs::write(&file, format!("{text}{last}"))?;
        bed.cluster.refuses(&words, reason)?;
    }
    fs::write(&file, text)?;
    bed.cluster.admin(&[&words[..], &["--dry-run"]].concat())?;
    ensure!(listed(bed, "imported-rw")?.is_none() && !directory.exists(), "something was imported too early");

    let done = shell::finish(&mut bed.cluster.mooseng(&words), LIMIT)?;
    let printed = format!("{}{}", done.stdout, done.stderr);
    let expected = [
        "line 2: option umask",
        "line 2: the password",
        "line 3: in MooseFS, line 2 wins",
        "line 4: not imported",
    ];
    ensure!(
        done.status.success()
            && expected.iter().all(|it| printed.contains(it))
            && !printed.contains("hunter2"),
        "{printed}"
    );
    let credential = fs::read(directory.join("imported-rw.pem"))?;
    let again = bed.cluster.admin(&words)?;
    ensure!(again.contains("exports created: 0; unchanged: 2"), "{again}");
    ensure!(names(&directory)? == ["imported-ro.pem", "imported-rw.pem"]);
    expect_content(&directory.join("imported-rw.pem"), &credential)?;

    fs::copy(directory.join("imported-rw.pem"), bed.credential("imported-rw"))?;
    let mount = bed.mount("imported-rw")?;
    write_synced(&mount.point().join("file"), b"x")?;
    ensure!(
        fs::metadata(full.join("file")).map(|it| (it.uid(), it.gid()))? == (7, 8),
        "maproot does not apply"
    );
    mount.stop()
}

pub(super) fn events(bed: &Bed) -> Result<()> {
    bed.directory("audited")?;
    let alice = bed.credential("alice");
    bed.cluster.admin(&["cert", "issue", "alice", "--role", "admin", "--output", &alice])?;
    bed.create("audited", "audited", &["--cert-file", &alice])?;
    bed.cluster.admin(&["export", "change", "audited", "--read-only"])?;
    bed.cluster.admin(&["export", "remove", "audited", "--yes", "--cert-file", &alice])?;
    let events = bed.cluster.admin(&["events", "--kind", "admin"])?;
    for (done, is_by_alice) in [("created", true), ("changed: read-only", false), ("removed", true)] {
        let line = events.lines().find(|line| line.contains(&format!("export audited was {done}")));
        ensure!(line.is_some_and(|line| line.contains("alice") == is_by_alice), "{done}: {events}");
    }
    Ok(())
}
