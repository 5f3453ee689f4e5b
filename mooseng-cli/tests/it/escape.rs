//! A client tries to leave its export: through the library, and with requests that the library would never send. Each
//! attempt must be refused and counted, and leave the files as they were.

mod requests;

use std::fmt::Debug;
use std::sync::Arc;

use mooseng_client::{Caller, Client, NewNode, RenameMode, XattrMode};
use mooseng_types::{FileKind, FileName, FsError, InodeId, SetAttr};

use crate::cluster::{Cluster, until};

const ANONYMOUS: u32 = 65534;
/// Content that needs a chunk.
static SECRET: [u8; 200_000] = [b's'; 200_000];

fn name(text: &str) -> FileName {
    FileName::parse(text.as_bytes()).unwrap()
}

/// Returns a new object of root.
fn node(kind: FileKind, mode: u16) -> NewNode {
    NewNode { kind, mode, rdev: 0, target: Vec::new(), caller: Caller::default() }
}

fn write(client: &Arc<Client>, parent: InodeId, file: &str, mode: u16) -> InodeId {
    let (attr, file) = client.create(parent, &name(file), &node(FileKind::File, mode), true).unwrap();
    client.write(&file, 0, &SECRET).and_then(|()| client.fsync(&file)).unwrap();
    client.release(&file);
    attr.inode
}

fn read(client: &Arc<Client>, inode: InodeId) -> mooseng_client::Result<Vec<u8>> {
    let file = client.open(inode)?;
    let data = client.read(&file, 0, SECRET.len() as u64 + 1);
    client.release(&file);
    Ok(data?.to_vec())
}

/// A cluster in which `/inside` is exported in several ways. Everything belongs to root.
struct Scene {
    full: Arc<Client>,
    cluster: Cluster,
    /// `/inside`, of mode 1777.
    inside: InodeId,
    /// `/inside/public`, of mode 0644.
    public: InodeId,
    /// `/inside/private`, of mode 0600.
    private: InodeId,
    /// `/inside/closed`, of mode 0700, and a file of mode 0666 in it.
    closed: (InodeId, InodeId),
    /// `/outside`, of mode 0777.
    outside: InodeId,
    /// `/outside/secret`, of mode 0666.
    secret: InodeId,
    /// Was `/outside/deleted`, and is in the trash.
    deleted: InodeId,
}

impl Scene {
    fn new() -> Self {
        let cluster = Cluster::start();
        cluster.run("class change default --trash-retention 1h --force");
        let full = cluster.full_client();
        let mkdir = |parent, text, mode| {
            full.make(parent, &name(text), &node(FileKind::Directory, mode)).unwrap().inode
        };
        let (inside, outside) =
            (mkdir(InodeId::ROOT, "inside", 0o1777), mkdir(InodeId::ROOT, "outside", 0o777));
        let closed = mkdir(inside, "closed", 0o700);
        let scene = Self {
            public: write(&full, inside, "public", 0o644),
            private: write(&full, inside, "private", 0o600),
            closed: (closed, write(&full, closed, "file", 0o666)),
            secret: write(&full, outside, "secret", 0o666),
            deleted: write(&full, outside, "deleted", 0o666),
            full: cluster.full_client(),
            inside,
            outside,
            cluster,
        };
        full.unlink(outside, &name("deleted")).and_then(|()| full.close()).unwrap();
        for (name, flags) in [
            ("plain", "--squash none"),
            ("ro", "--squash none --read-only"),
            ("root", "--squash root"),
            ("all", "--squash all"),
        ] {
            scene.cluster.export(name, "/inside", flags);
        }
        scene
    }

    /// Asserts that an attempt fails as expected, and that a daemon counts it.
    #[track_caller]
    fn refused<T: Debug, E: Debug>(
        &self,
        is_expected: impl FnOnce(&E) -> bool,
        attempt: impl FnOnce() -> Result<T, E>,
    ) {
        let before = self.cluster.refusals();
        let result = attempt();
        assert!(result.as_ref().is_err_and(is_expected), "{result:?}");
        assert!(self.cluster.refusals() > before, "not counted: {result:?}");
    }

    #[track_caller]
    fn fails<T: Debug>(&self, expected: FsError, attempt: impl FnOnce() -> mooseng_client::Result<T>) {
        self.refused(|error: &mooseng_client::ClientError| error.errno() == expected.errno(), attempt);
    }

    /// Asserts that the files are as they were.
    fn finish(mut self) {
        for file in [self.public, self.private, self.closed.1, self.secret] {
            assert!(read(&self.full, file).unwrap() == SECRET, "{file} has changed");
            let attr = self.full.getattr(file).unwrap();
            assert_eq!((attr.uid, attr.nlink, attr.mode & 0o111), (0, 1, 0), "{file}");
        }
        assert_eq!(self.full.readdir(self.outside, 0, 10, false).unwrap().entries.len(), 1);
        self.full.close().unwrap();
        self.cluster.run("fsck");
        self.cluster.assert_running();
    }
}

#[test]
fn library_sees_only_its_subtree() {
    let scene = Scene::new();
    let (client, Scene { inside, outside, secret, .. }) = (scene.cluster.client("plain"), &scene);
    let (inside, outside, secret) = (*inside, *outside, *secret);
    assert_eq!(client.getattr(InodeId::ROOT).unwrap().inode, inside);
    assert_eq!(client.readdir(InodeId::ROOT, 0, 10, false).unwrap().parent, inside, "`..` of the root");
    assert!(read(&client, client.lookup(InodeId::ROOT, &name("private")).unwrap().inode).unwrap() == SECRET);
    let visible = [inside, scene.public, scene.private, scene.closed.0, scene.closed.1];
    for guess in (2..scene.deleted.raw().min(2000) + 100).map(InodeId::from_raw) {
        assert_eq!(client.getattr(guess).is_ok(), visible.contains(&guess), "{guess}");
    }
    let (gone, new) = (FsError::NotFound, name("new"));
    for file in [secret, scene.deleted] {
        scene.fails(gone, || client.getattr(file));
        scene.fails(gone, || read(&client, file));
        scene.fails(gone, || client.link(file, inside, &new));
        scene.fails(gone, || client.setattr(file, SetAttr { size: Some(0), ..SetAttr::default() }));
        scene.fails(gone, || client.setxattr(file, b"user.a", b"", XattrMode::Any));
        scene.fails(gone, || client.listxattr(file));
    }
    scene.fails(gone, || client.lookup(outside, &name("secret")));
    scene.fails(gone, || client.readdir(outside, 0, 10, true));
    scene.fails(gone, || client.make(outside, &new, &node(FileKind::File, 0o644)));
    scene.fails(gone, || client.unlink(outside, &name("secret")));
    scene.fails(gone, || client.link(scene.public, outside, &new));
    scene.fails(gone, || client.rename((outside, &name("secret")), (inside, &new), RenameMode::Replace));
    scene.fails(gone, || client.rename((inside, &name("public")), (outside, &new), RenameMode::Replace));

    // An inode number that was valid is worthless once its directory has left the export.
    scene
        .full
        .rename((inside, &name("closed")), (outside, &new), RenameMode::Replace)
        .and_then(|()| scene.full.sync_names())
        .unwrap();
    scene.fails(gone, || read(&client, scene.closed.1));
    scene
        .full
        .rename((outside, &new), (inside, &name("closed")), RenameMode::Replace)
        .and_then(|()| scene.full.sync_names())
        .unwrap();
    client.close().unwrap();
    scene.finish();
}

#[test]
fn library_cannot_act_as_root_and_follows_changes() {
    let scene = Scene::new();
    for export in ["root", "all"] {
        let (client, none) = (scene.cluster.client(export), SetAttr::default());
        let own = write(&client, InodeId::ROOT, export, 0o444);
        let attr = scene.full.getattr(own).unwrap();
        assert_eq!((attr.uid, attr.gid, attr.size), (ANONYMOUS, ANONYMOUS, SECRET.len() as u64));
        assert!(read(&client, scene.public).unwrap() == SECRET);
        scene.fails(FsError::AccessDenied, || read(&client, scene.private));
        scene.fails(FsError::AccessDenied, || client.readdir(scene.closed.0, 0, 10, false));
        scene.fails(FsError::NotFound, || read(&client, scene.closed.1));
        scene
            .fails(FsError::AccessDenied, || client.setattr(scene.public, SetAttr { size: Some(0), ..none }));
        scene.fails(FsError::NotPermitted, || {
            client.setattr(scene.private, SetAttr { mode: Some(0o666), ..none })
        });
        scene.fails(FsError::NotPermitted, || client.setattr(own, SetAttr { uid: Some(0), ..none }));
        scene.fails(FsError::NotPermitted, || client.unlink(scene.inside, &name("public")));
        scene.fails(FsError::NotPermitted, || client.link(scene.private, scene.inside, &name("link")));
        scene.fails(FsError::NotPermitted, || {
            client.setxattr(own, b"security.capability", b"", XattrMode::Any)
        });
        let disk = NewNode { rdev: 0x801, ..node(FileKind::BlockDevice, 0o666) };
        scene.fails(FsError::NotPermitted, || client.make(scene.inside, &name("disk"), &disk));

        scene.cluster.run(&format!("export change {export} --read-only"));
        until("the client to learn of the change", || client.export().filter(|it| it.read_only));
        assert!(client.unlink(scene.inside, &name(export)).unwrap_err().is(FsError::ReadOnly));
        client.close().unwrap();
    }
    scene.finish();
}
