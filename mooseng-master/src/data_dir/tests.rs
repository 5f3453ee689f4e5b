//! Directories of the first release are converted despite crashes, and unknown formats are refused without a change.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use bytes::Bytes;
use mooseng_env::SystemEntropy;
use mooseng_meta::{Batch, MetaStore as _, check};

use super::*;
use crate::raft::Persist;
use crate::store::IncomingStore;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/113c388.tar.gz");

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Unpacks a master that release 113c388 wrote, and loads the configuration file of that release.
fn legacy_master(number: u16) -> (tempfile::TempDir, Config) {
    let dir = tempfile::tempdir().unwrap();
    let (data, master) = (dir.path().join("data"), format!("master-{number}"));
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf", FIXTURE, "data/cluster.key", &format!("data/{master}")]);
    assert!(tar.current_dir(dir.path()).status().unwrap().success());
    let path = data.join(&master).join("config.toml");
    let text = fs::read_to_string(&path).unwrap();
    let key = text.lines().find_map(|line| line.strip_prefix("key_file = \"")).unwrap();
    fs::write(&path, text.replace(key.trim_end_matches("/cluster.key\""), data.to_str().unwrap())).unwrap();
    (dir, Config::load(&path).unwrap())
}

/// Returns the rows after applying the log up to `last`.
fn replay(config: &Config, last: u64) -> Rows {
    let (mut state, log) = open(config, &SystemEntropy).unwrap().root;
    let applied = state.applied_index();
    for entry in log.entries.iter().filter(|entry| applied < entry.index && entry.index <= last) {
        if holds_command(entry) {
            state.apply_committed(entry.index, &LoggedEntry::decode(&entry.data).unwrap());
        } else {
            state.skip(entry.index);
        }
    }
    assert_eq!(check(&state), []);
    let batch = state.freeze().expect("the fixture has entries that are only in the log");
    state.store().write(&batch);
    let mut rows = Rows::new();
    state.store().scan(b"", b"", &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        true
    });
    // Each master began with a snapshot of its own.
    rows.retain(|(key, _)| *key != mooseng_meta::BASE);
    rows
}

fn refusal(config: &Config) -> String {
    let error = open(config, &SystemEntropy).err().expect("the directory is refused");
    assert!(!has_moved_aside(&config.data).unwrap());
    format!("{error:#}")
}

#[test]
fn mistyped_cluster_id_binds_only_a_used_directory() {
    let (dir, used) = legacy_master(1);
    let cluster = mooseng_types::ClusterId::from_bytes([7; 16]);
    let id = open(&used, &SystemEntropy).unwrap().id;
    assert!(refusal(&Config { cluster, ..used.clone() }).contains("correct `cluster_id`"));
    assert_eq!(open(&used, &SystemEntropy).unwrap().id, id);

    let new = Config { data: dir.path().join("new"), ..used };
    fs::create_dir(&new.data).unwrap();
    drop(open(&Config { cluster, number: 2, ..new.clone() }, &SystemEntropy).unwrap());
    let opened = open(&new, &SystemEntropy).unwrap();
    assert_eq!((opened.id.number(), opened.lost_group), (1, false));
}

#[test]
fn legacy_conversion_is_deterministic() {
    let masters = [1, 2, 3].map(legacy_master);
    let last = |config| open(config, &SystemEntropy).unwrap().root.1.entries.last().unwrap().index;
    let common = masters.iter().map(|(_, config)| last(config)).min().unwrap();
    let rows = masters.each_ref().map(|(_, config)| replay(config, common));
    assert!(rows[0].len() > 50);
    for other in &rows[1..] {
        assert_eq!(rows[0].iter().zip(other).find(|(one, other)| one != other), None);
        assert_eq!(rows[0].len(), other.len());
    }
}

#[test]
fn interrupted_conversion_resumes() {
    let expected = replay(&legacy_master(1).1, u64::MAX);
    for steps in 1..=3 {
        let (_dir, config) = legacy_master(1);
        let Opened { root: (state, log), mut segments, place, .. } =
            open_files(&config, &SystemEntropy).unwrap();
        assert!(legacy::is_legacy(&state, &log, false));
        let store = place.fresh().unwrap();
        legacy::copy_rows(&state, IncomingStore::begin(&store).unwrap()).unwrap();
        if steps >= 2 {
            segments.append(&[(CellId::ROOT, legacy::convert_log(log).unwrap())]).unwrap();
        }
        if steps >= 3 {
            place.switch(&store).unwrap();
        }
        drop((state, segments));
        assert!(replay(&config, u64::MAX) == expected, "after step {steps}");
    }
}

#[test]
fn later_directory_or_log_format_is_refused() {
    let (_dir, config) = legacy_master(1);
    fs::write(config.data.join(FORMAT_FILE), "mooseng master, format 2\n").unwrap();
    assert!(refusal(&config).contains("format 2"));
    fs::remove_file(config.data.join(FORMAT_FILE)).unwrap();
    let segment = fs::File::options().write(true).open(config.data.join("log/0000000000000001.log")).unwrap();
    segment.write_all_at(b"MNGRLOG2", 0).unwrap();
    assert!(refusal(&config).contains("the log has format 2"));
}

#[test]
fn unknown_entry_or_row_format_is_refused() {
    let (_dir, config) = legacy_master(1);
    let Opened { root: (_, log), mut segments, .. } = open(&config, &SystemEntropy).unwrap();
    let last = log.entries.last().unwrap();
    let unknown = LogEntry { index: last.index + 1, kind: 0, data: Bytes::from_static(&[9, 9]), ..*last };
    let batch = Persist { number: 0, snapshot: None, entries: vec![unknown], hard_state: log.hard_state };
    segments.append(&[(CellId::ROOT, batch)]).unwrap();
    let error = refusal(&config);
    assert!(error.contains("log entry") && error.contains("unknown format 9"), "{error}");

    let store = FjallStore::open(&StorePlace::new(&config.data).current().unwrap()).unwrap();
    let root = (b"i\0\0\0\0\0\0\0\x01".to_vec(), Some(Bytes::from_static(&[8; 90])));
    store.write(&Batch { applied_index: 0, rows: [root].into() });
    drop(store);
    let error = refusal(&Config { peers: config.peers[..1].to_vec(), ..config });
    assert!(error.contains("restore a backup") && error.contains("unknown format 8"), "{error}");
}

#[test]
fn only_store_survives_missing_pointer_file() {
    let (_dir, config) = legacy_master(1);
    drop(open(&config, &SystemEntropy).unwrap());
    let store = StorePlace::new(&config.data).current().unwrap();
    fs::remove_file(config.data.join("store.current")).unwrap();
    for _ in 0..2 {
        assert!(refusal(&config).contains("the store is at 0"));
        assert!(store.is_dir());
    }
}

#[test]
fn undecodable_row_leaves_the_identity_the_log_and_the_store() {
    let (_dir, config) = legacy_master(1);
    let (id, log) = {
        let Opened { id, root: (state, log), .. } = open(&config, &SystemEntropy).unwrap();
        let root = (b"i\0\0\0\0\0\0\0\x01".to_vec(), Some(Bytes::from_static(&[1; 9])));
        state.store().write(&Batch { applied_index: 0, rows: [root].into() });
        (id, log)
    };
    assert!(open_undamaged(&config, &SystemEntropy).is_err_and(|error| error.is::<DamagedStore>()));
    let opened = open(&config, &SystemEntropy).unwrap();
    assert!(opened.id == id && opened.root.1 == log && opened.damaged[0].dir.is_dir());
    assert_eq!(opened.root.0.applied_index(), 0);
}
