//! Fuzzes the reader of metadata archives: as a whole, and as the rows of a page with a valid checksum.
#![no_main]

use libfuzzer_sys::fuzz_target;
use mooseng_master::backup::archive::Archive;
use mooseng_protocol::backup::BackupKey;
use mooseng_protocol::pb;

fuzz_target!(|data: &[u8]| {
    let key = BackupKey::new(&[7; 32]);
    assert!(Archive::open(data, Some(&key)).is_err(), "accepted a header without a signature");
    let header = pb::BackupHeader {
        id: "a".into(),
        cluster_id: vec![1; 16].into(),
        cells: vec![0],
        ..Default::default()
    };
    let page =
        pb::BackupPage { id: "a".into(), rows: data.to_vec().into(), last: true, ..Default::default() };
    let bytes = [key.header(&header), key.record(&page)].concat();
    drop(Archive::open(&bytes[..], Some(&key)).expect("the header is valid").verify());
});
