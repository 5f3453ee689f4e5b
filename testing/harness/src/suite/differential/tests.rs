//! Tests of the comparison itself, on two local directories.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use rustix::fs::{FlockOperation, IFlags, OFlags};
use rustix::io::Errno;

use super::facts::{Difference, Field, Value};
use super::generate;
use super::program::{Bits, Call, FileCall, PathCall, Program, ROOT, Step};
use super::rules::{self, Case, RULES};
use super::trial::{Comparison, Coverage, Failure, Trial};

/// Two local directories differ in these, depending on clock ticks and write-back.
const TIMING: [Field; 5] = [Field::Ctime, Field::DirtySectors, Field::Sectors, Field::Offset, Field::Extents];

/// Runs a program in two local directories. `plant` may tamper with the second one's filled files.
fn run(program: &Program, plant: &dyn Fn(&Path) -> Result<()>) -> Option<Failure> {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let parents = [directories[0].path(), directories[1].path()];
    let comparison = Comparison {
        ignored: &TIMING,
        is_relatime: false,
        patience: Duration::from_millis(50),
        filled: plant,
        library: None,
    };
    let mut trial = Trial::new(parents, "trial".to_owned()).unwrap();
    let failure = trial.run(parents, program, comparison, &mut Coverage::default()).unwrap();
    trial.remove(parents).unwrap();
    failure
}

/// Returns the field in which a planted difference shows, after a file was filled, opened and locked.
fn detected(plant: impl Fn(&Path) -> std::io::Result<()>) -> Option<Field> {
    let calls = [
        Call::Path("a", PathCall::Fill { length: 100_000 }),
        Call::Path("a", PathCall::Open { slot: 0, flags: OFlags::RDONLY, mode: Bits(0) }),
        Call::File(0, FileCall::Flock(FlockOperation::NonBlockingLockShared)),
    ];
    let steps = calls.map(|call| Step { process: 0, user: ROOT, call }).to_vec();
    run(&Program { steps, is_watched: false }, &|path| Ok(plant(path)?))
        .map(|failure| failure.difference.field)
}

#[test]
fn equal_file_systems_agree() {
    let is_root = rustix::process::geteuid().is_root();
    for seed in 0..20 {
        let mut program = generate::program(seed, 150, seed % 10 == 0);
        program.steps.retain(|step| match step.call {
            // Another test may reuse a deleted inode, and only root can undo a change of permissions.
            Call::OpenHandle(_) | Call::Path(_, PathCall::SaveHandle(_)) => false,
            Call::Path(_, PathCall::Chmod(_) | PathCall::SetAcl { .. } | PathCall::Mkdir(_)) => is_root,
            _ => is_root || step.user == ROOT,
        });
        let failure = run(&program, &|_| Ok(()));
        assert!(
            failure.is_none(),
            "seed {seed}: {:?}",
            failure.map(|it| (it.step, it.difference.to_string()))
        );
    }
}

#[test]
fn planted_differences_are_found() {
    let open = |path: &Path| File::options().write(true).open(path);
    assert_eq!(detected(|_| Ok(())), None);
    assert_eq!(detected(|path| open(path)?.write_all_at(&[0], 99_999)), Some(Field::Content));
    assert_eq!(detected(|path| open(path)?.set_len(100_001)), Some(Field::Size));
    assert_eq!(detected(|path| open(path)?.set_modified(UNIX_EPOCH)), Some(Field::Mtime));
    assert_eq!(detected(|path| fs::set_permissions(path, Permissions::from_mode(0o664))), Some(Field::Mode));
    assert_eq!(detected(|path| fs::write(path.with_file_name("extra"), "")), Some(Field::Entries));
    assert_eq!(detected(|path| fs::hard_link(path, path.with_file_name("../outside"))), Some(Field::Links));
    assert_eq!(detected(|path| fs::remove_file(path)), Some(Field::Result));
}

#[test]
fn lock_that_is_never_released_is_found() {
    let holder = std::cell::OnceCell::new();
    assert_eq!(detected(|path| holder.get_or_init(|| File::open(path).unwrap()).lock()), Some(Field::Result));
}

#[test]
fn rules_allow_no_more_than_they_state() {
    let rule = |field, expected, found| {
        let difference = Difference {
            object: String::new(),
            field,
            expected,
            found,
            bounds: Some(8..=128),
            has_cached_reads: true,
        };
        let case = Case {
            step: Step::observer(Call::Inspect),
            history: &[],
            difference: &difference,
            flags: IFlags::empty(),
            is_relatime: false,
            has_undone_whiteout: false,
        };
        rules::find(&case).map(|rule| rule.name)
    };
    assert_eq!(rule(Field::Sectors, Value::Number(8), Value::Number(128)), Some("allocation"));
    assert_eq!(rule(Field::Sectors, Value::Number(8), Value::Number(129)), None);
    assert_eq!(rule(Field::Offset, Value::Number(8), Value::Number(7)), None);
    assert_eq!(rule(Field::Size, Value::Number(8), Value::Number(9)), None);
    assert_eq!(rule(Field::Ctime, Value::text("changed"), Value::text("unchanged")), None);
    assert_eq!(rule(Field::Result, Value::Error(Errno::PERM), Value::Number(0)), None);
    assert_eq!(rule(Field::Result, Value::Error(Errno::PERM), Value::Error(Errno::ACCESS)), None);
    assert_eq!(rule(Field::Atime, Value::text("1.0"), Value::text("recent")), None);
    assert_eq!(rule(Field::Btime, Value::text("recent"), Value::Absent), None);
}

#[test]
fn seed_determines_program() {
    assert_eq!(generate::program(1, 100, false), generate::program(1, 100, false));
    assert_ne!(generate::program(1, 100, false), generate::program(2, 100, false));
}

#[test]
fn manual_lists_exactly_the_rules() {
    let manual = fs::read_to_string(crate::root().unwrap().join("docs/semantics.md")).unwrap();
    let (_, section) = manual.split_once("\n### Results of calls\n").unwrap();
    let rows = section.lines().take_while(|line| !line.starts_with('#'));
    let listed: Vec<&str> = rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next()).collect();
    assert_eq!(listed, RULES.iter().map(|rule| rule.name).collect::<Vec<_>>());
}
