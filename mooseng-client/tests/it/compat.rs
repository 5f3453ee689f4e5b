//! Code written for the library of release 113c388 compiles and behaves as it did.

#![expect(deprecated, reason = "the deprecated items are under test")]

use std::time::Duration;

#[expect(unused_imports, reason = "every name that the release exported has to resolve")]
use mooseng_client::{
    Caller, Client, ClientConfig, ClientError, ConfigError, DirEntry, DirPage, FsStats, FsyncMode, NewNode,
    OpenFile, RenameMode, Result, XattrMode, run,
};
use mooseng_types::InodeId;

use crate::fake::World;
use crate::{client, create};

#[test]
fn config_error_keeps_old_name_and_variants() {
    let syntax: ConfigError = ClientConfig::parse("threads = 2\nno_such_key = 1").unwrap_err();
    assert!(matches!(&syntax, ConfigError::Syntax { line: 2, problem } if problem.contains("no_such_key")));
    let value = ClientConfig { threads: 0, ..ClientConfig::default() }.check().unwrap_err();
    assert!(matches!(value, ConfigError::Value { key: "threads", .. }), "{value:?}");
}

#[test]
fn is_unchanged_tracks_remote_writes() {
    let world = World::new(2);
    let (writer, reader) = (client(&world), client(&world));
    let (attr, file) = create(&writer, "file");
    let is_unchanged = || {
        let file = reader.open(attr.inode).unwrap();
        reader.release(&file);
        file.is_unchanged()
    };
    assert_eq!([is_unchanged(), is_unchanged()], [false, true]);
    writer.write(&file, 0, b"new").unwrap();
    writer.fsync(&file).unwrap();
    assert_eq!([is_unchanged(), is_unchanged()], [false, true]);
}

#[test]
fn former_paths_and_methods_resolve() {
    use mooseng_client::session::{Belief, HeldFiles, Looked, MetaCache};
    use mooseng_client::{file, messages};

    assert_eq!(Belief::new(&["a:1".into()]).news(), 1);
    assert!(HeldFiles::<()>::new(Duration::ZERO).take_confirmed().is_empty());
    assert!(file::Pace::default().delay() > Duration::ZERO && !messages::WriteHow::default().sync);
    let (mut cache, inode) = (MetaCache::new(Duration::ZERO), InodeId::from_raw(1));
    cache.forget(inode, 1, Duration::ZERO);
    assert_eq!(cache.lookup(inode, b"name", Duration::ZERO), Looked::Unknown);
}
