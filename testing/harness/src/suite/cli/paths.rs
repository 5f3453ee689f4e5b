//! Runs every command that takes a path in the cluster with each form of that path (`docs/cli.md#paths`).

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::{Context, LIMIT, Ran, mooseng};
use crate::cluster::Cluster;
use crate::wait;

/// The directory of the cluster that `@` stands for.
const TOP: &str = "/typed-paths";

/// The commands in the order in which they run, their exit codes, and a part of their output. `%` is the number of the
/// form. The cluster has no cells, so those commands show in their refusal which path they have understood.
const COMMANDS: &[(&str, i32, &str)] = &[
    ("du @/d --json", 0, r#""length_bytes":300005"#),
    ("du @/d --depth 1 --limit 1", 0, "/d/large\n"),
    ("file info @/d/large", 0, "1 chunk"),
    ("file check @/d", 0, "2 files checked, all healthy"),
    ("file du @/d --json", 0, r#""files":2"#),
    ("file repair @/d/large", 0, "every chunk has a good copy"),
    ("file class @/d --set form% --recursive", 0, "4 of 4"),
    ("file class @/d/large", 0, ": form%"),
    ("file class @/d --set none --recursive", 1, "none"),
    ("class explain @/d/large", 0, "class form%"),
    ("quota set @/d --inodes 1%k", 0, "the quota of /typed-paths/d was set"),
    ("quota list @/d/large", 0, "1%000"),
    ("quota remove @/d", 0, "the quota of /typed-paths/d was removed"),
    ("lock list @/d/link", 0, "/typed-paths/d/small"),
    ("lock break @/d/small --dry-run", 0, "would be broken"),
    ("snapshot create @/d s%", 0, "created"),
    ("snapshot list @/d", 0, "s%"),
    ("clone @/d/small @/d/copy%", 0, "created"),
    ("snapshot diff @/d s%", 0, "+ copy%\n"),
    ("snapshot diff @/d none", 1, "cannot open snapshot none"),
    ("file info @/d/.snapshots/s%/large", 0, "1 chunk"),
    ("remove @/d/copy% --yes", 0, "removed 1 "),
    ("trash list @/d", 0, "/typed-paths/d/copy%"),
    ("changes @/d/copy% --action remove", 0, "/typed-paths/d/copy%"),
    ("trash restore @/d/copy% --to @/other", 0, "1 of 1"),
    ("remove @/other/copy% --yes", 0, "removed 1 "),
    ("trash purge @/other", 0, "1 deleted objects"),
    ("snapshot restore @/d s% --dry-run --json", 0, "changes"),
    ("snapshot remove @/d s%", 0, "removed s%"),
    ("snapshot schedule @/d --every daily --last 1 --dry-run", 0, "would be set"),
    ("export create form% @/d --dry-run --json", 0, "\"/typed-paths/d\""),
    ("import SOURCE @/imported% --state STATE", 0, ""),
    ("file info @/imported%/file", 0, "stored inline"),
    ("cell create @/new --dry-run", 0, "/typed-paths/new"),
    ("cell add @/d --region east --dry-run", 1, "at or above /typed-paths/d"),
    ("cell show @/d", 1, "at or above /typed-paths/d"),
    ("cell remove @/d --dry-run", 1, "at or above /typed-paths/d"),
    ("fsck --cell @/d", 1, "at or above /typed-paths/d"),
    ("conflict list @/d", 1, "/typed-paths/d"),
    ("conflict resolve @/d --keep current", 1, "/typed-paths/d is not in a shared directory"),
    ("mirror status @/d", 1, "at or above /typed-paths/d"),
    ("mirror add @/d --region east", 1, "is not a cell"),
    ("mirror set @/d --region east --interval hourly", 1, "is not a cell"),
    ("mirror promote @/d --region east --dry-run", 1, "is not a cell"),
    ("mirror remove @/d --region east --dry-run", 1, "is not a cell"),
];

pub(super) fn check(context: &Context, cluster: &Cluster) -> Result<()> {
    let (top, submount) = (cluster.mount_point().join(&TOP[1..]), context.scratch.join("subdirectory"));
    for directory in [top.join("d"), top.join("other"), submount.clone(), context.scratch.join("source")] {
        fs::create_dir_all(directory)?;
    }
    fs::write(context.scratch.join("source/file"), "new")?;
    fs::write(top.join("d/large"), vec![1; 300_000])?;
    fs::write(top.join("d/small"), "small")?;
    symlink("small", top.join("d/link"))?;
    Ran::new(cluster.mooseng(&["sync"]).arg(&top))?.expect(0, "")?;
    let locked = File::open(top.join("d/small"))?;
    locked.lock_shared()?;

    Ran::new(cluster.mooseng(&["mount", "-o", "log_file=/dev/null", &format!(":{TOP}")]).arg(&submount))?
        .expect(0, "")?;
    let forms = [top.clone(), ".".into(), submount.clone(), TOP.into(), format!(":{TOP}").into()];
    let checked = (1..).zip(forms).try_for_each(|(number, form)| run_all(context, cluster, number, &form));
    Ran::new(cluster.mooseng(&["umount"]).arg(&submount))?.expect(0, "")?;
    checked?;
    drop(locked);
    check_mixed_forms(cluster, &top)?;
    check_namesake(context, cluster)?;
    mooseng(cluster, &format!("remove {TOP} --yes"))?.expect(0, "removed")?;
    // The temporary mount of `snapshot diff` and the clients of the commands must be gone.
    wait::until(LIMIT, "only the session of the mount", || {
        Ok(mooseng(cluster, "session list --json")?.last()?["sessions"].as_array().map(Vec::len) == Some(1))
    })
}

fn run_all(context: &Context, cluster: &Cluster, number: u32, form: &Path) -> Result<()> {
    let number = number.to_string();
    wait::until(LIMIT, "the copies that the last form's class asks for", || {
        Ok(mooseng(cluster, &format!("file check {TOP}/d"))?.expect(0, "").is_ok())
    })?;
    mooseng(cluster, &format!("class create form{number} --keep 3 --trash-retention 1h"))?.expect(0, "")?;
    let fill = |word: &str| match (word, word.strip_prefix("@/")) {
        (_, Some(below)) => form.join(below),
        ("SOURCE" | "STATE", _) => context.scratch.join(word.to_lowercase()),
        _ => PathBuf::from(word),
    };
    for (words, code, text) in COMMANDS {
        let (words, mut command) = (words.replace('%', &number), cluster.mooseng(&[]));
        if form == Path::new(".") {
            command.current_dir(cluster.mount_point().join(&TOP[1..]));
        }
        Ran::new(command.args(words.split(' ').map(fill)))?
            .expect(*code, &text.replace('%', &number))
            .with_context(|| format!("{words}, with {} for @", form.display()))?;
    }
    Ok(())
}

/// The two paths of `clone` need not have the same form.
fn check_mixed_forms(cluster: &Cluster, top: &Path) -> Result<()> {
    let rooted = Path::new(TOP);
    for (from, to, name) in [(top, rooted, "one"), (rooted, top, "two")] {
        Ran::new(cluster.mooseng(&["clone"]).arg(from.join("d/small")).arg(to.join(name)))?
            .expect(0, "created")?;
        ensure!(fs::read(top.join(name))? == b"small", "the clone {name} differs");
    }
    let inode = mooseng(cluster, &format!("file info {TOP}/one --json"))?.last()?["inode"].as_u64();
    ensure!(inode == Some(top.join("one").metadata()?.ino()), "the forms lead to different files");
    Ok(())
}

/// A path that exists both on this machine and in the cluster is changed only if it is marked.
fn check_namesake(context: &Context, cluster: &Cluster) -> Result<()> {
    let local = context.scratch.join("source");
    let inside = cluster.mount_point().join(local.strip_prefix("/")?);
    fs::create_dir_all(&inside)?;
    let run = |words: &[&str], path: &Path| Ran::new(cluster.mooseng(words).arg(path));
    let changes: [&[&str]; 5] = [
        &["remove", "--yes"],
        &["file", "class", "--set", "one"],
        &["file", "repair"],
        &["lock", "break", "--yes"],
        &["trash", "restore", TOP, "--to"],
    ];
    for words in changes {
        run(words, &local)?.expect(1, "is a local path")?;
    }
    Ran::new(cluster.mooseng(&["snapshot", "restore"]).arg(&local).args(["any", "--yes"]))?
        .expect(1, "is a local path")?;
    for words in [&["du"][..], &["trash", "purge"]] {
        run(words, &local)?.expect(0, "is a local path")?;
    }
    ensure!(inside.exists(), "a refused command has removed the cluster's directory");
    run(&["remove", "--yes"], Path::new(&format!(":{}", local.display())))?.expect(0, "removed 1 ")?;
    ensure!(local.join("file").exists() && !inside.exists(), "the wrong directory was removed");
    Ok(())
}
