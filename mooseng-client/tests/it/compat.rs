//! Code written for the library of release 113c388 compiles and behaves as it did.

#![expect(deprecated, reason = "the deprecated items are under test")]

#[expect(unused_imports, reason = "every name that the release exported has to resolve")]
use mooseng_client::{
    Caller, Client, ClientConfig, ClientError, ConfigError, DirEntry, DirPage, FsStats, FsyncMode, NewNode,
    OpenFile, RenameMode, Result, XattrMode, run,
};

use crate::fake::World;
use crate::{client, create};

#[test]
fn configuration_errors_have_their_old_name_and_variants() {
    let syntax: ConfigError = ClientConfig::parse("threads = 2\nno_such_key = 1").unwrap_err();
    assert!(matches!(&syntax, ConfigError::Syntax { line: 2, problem } if problem.contains("no_such_key")));
    let value = ClientConfig { threads: 0, ..ClientConfig::default() }.check().unwrap_err();
    assert!(matches!(value, ConfigError::Value { key: "threads", .. }), "{value:?}");
}

#[test]
fn an_open_file_says_whether_it_is_unchanged_since_the_last_open() {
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
