//! Tests of identity files and CA files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::*;
use crate::token::TokenKey;

fn stored_in(path: &Path) -> NodeOptions {
    NodeOptions { file: Some(path.to_owned()), ..NodeOptions::default() }
}

#[test]
fn state_survives_a_restart_without_the_cluster_key() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), TokenKey::new(&[7; 32]));
    let path = dir.path().join("node.pem");
    let node = enrolled(&authority(), Role::Chunkserver, stored_in(&path));
    node.adopt(Update { token_key: Some(keys.clone()), ..Update::default() }).unwrap();
    let restarted = NodeTls::open(stored_in(&path)).unwrap();
    assert_eq!((restarted.identity(), restarted.policy_version()), (node.identity(), node.policy_version()));
    assert_eq!(restarted.token_key().unwrap().derived(), keys.derived());
    assert_ne!(restarted.token_key().unwrap().bytes(), &[7; 32]);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn processes_that_share_a_file_do_not_undo_each_other() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), authority());
    let path = dir.path().join("node.pem");
    let first = enrolled(&authority, Role::Client, stored_in(&path));
    let second = NodeTls::open(stored_in(&path)).unwrap();
    let renewed = issue(&authority, &first.key(), &subject(Role::Client), now().plus_ms(5000));
    first.adopt(with_chain(renewed.clone())).unwrap();
    second.adopt(with_policy(policy(2, &[&authority]))).unwrap();
    assert!(first.reload().unwrap() && second.reload().unwrap() && !second.reload().unwrap());
    assert_eq!((second.chain(), first.policy_version().number), (renewed, 2));

    for (role, is_adopted) in [(Role::Admin, false), (Role::Client, true)] {
        let other = node(&authority, role);
        IdentityFile { key: other.key(), chain: other.chain(), policy: None, token_key: None }
            .store(&path)
            .unwrap();
        first.adopt(with_policy(policy(first.policy_version().number + 1, &[&authority]))).unwrap();
        assert_eq!(IdentityFile::load(&path).unwrap().unwrap().chain, other.chain());
        assert_eq!((first.reload().unwrap(), first.identity() == other.identity()), (is_adopted, is_adopted));
    }
}

#[test]
fn renewal_within_the_same_second_is_stored() {
    let (dir, authority, at) = (tempfile::tempdir().unwrap(), authority(), now());
    let path = dir.path().join("node.pem");
    let node = NodeTls::open(stored_in(&path)).unwrap();
    for _ in 0..2 {
        let renewed = issue(&authority, &node.key(), &subject(Role::Client), at);
        assert!(node.adopt(with_chain(renewed.clone())).unwrap());
        assert_eq!(IdentityFile::load(&path).unwrap().unwrap().chain, renewed);
    }
}

#[test]
fn node_continues_if_its_file_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let node = enrolled(&authority(), Role::Client, stored_in(&dir.path().join("missing/node.pem")));
    assert!(node.valid_identity(now()).is_some() && !node.reload().unwrap());
    node.store_again();
    fs::create_dir(dir.path().join("missing")).unwrap();
    node.store_again();
    assert_eq!(NodeTls::open(node.options().clone()).unwrap().identity(), node.identity());
}

#[test]
fn damaged_files_are_explained() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), authority());
    let (path, key) = (dir.path().join("node.pem"), NodeKey::generate().unwrap());
    let mismatched =
        IdentityFile { key, chain: chain(&authority, Role::Client), policy: None, token_key: None };
    for (content, problem) in [
        (Vec::new(), "no private key"),
        (vec![0xff; 10], "not PEM text"),
        (vec![b' '; (16 << 20) + 1], "larger than 16 MiB"),
        (mismatched.to_pem().as_bytes()[..100].to_vec(), "truncated"),
        (mismatched.to_pem().as_bytes().to_vec(), "does not belong"),
    ] {
        fs::write(&path, content).unwrap();
        let error = NodeTls::open(stored_in(&path)).unwrap_err().to_string();
        assert!(error.contains(problem) && error.contains("node.pem"), "{error}");
    }
    assert!(IdentityFile::load(dir.path()).unwrap_err().to_string().contains("cannot read"));
}

#[test]
fn pinned_authority_overrides_the_policy_and_the_cluster_key() {
    let (dir, pinned, foreign) = (tempfile::tempdir().unwrap(), authority(), authority());
    let path = dir.path().join("ca.crt");
    write_authorities(&path, std::slice::from_ref(pinned.certificate())).unwrap();
    let options = NodeOptions { ca_file: Some(path), has_cluster_key: true, ..Default::default() };
    let node = NodeTls::open(options).unwrap();
    let verify = |authority| node.verify_server(&der(&chain(authority, Role::Master)), Role::Master, now());
    let rotated = pinned.cross_sign(authority(), now()).unwrap();
    assert!(verify(&pinned).unwrap().is_some() && verify(&rotated).unwrap().is_some());
    node.adopt(with_policy(policy(1, &[&foreign, &rotated]))).unwrap();
    assert_eq!(verify(&foreign), Err(Refusal::NotPinned));
    assert_eq!(verify(&pinned), Err(Refusal::UnknownAuthority), "a retired CA stays retired");
}
