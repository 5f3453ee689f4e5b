//! The key space: one prefix byte per table, then big-endian ids, so that byte order is the order of the ids.
//!
//! ```text
//! m  property                store format (f), applied index (a), counters (c), bootstrap settings (s), membership (m),
//!                            base entry (b), rolling hash (d), format version (l), build progress of table h (h),
//!                            runtime settings (v), topology (t), regions (r), clock (k), home region and
//!                            inherited position (i), lowest id of a new class (y)
//! mn token                   join token
//! mx export                  export            mw         next export id
//! i  inode                   inode
//! d  parent hash name        directory entry; hash is the readdir cookie
//! f  inode index             chunk of a file
//! c  chunk                   chunk
//! n  inode                   inline data
//! t  inode                   symbolic link target
//! x  inode name              extended attribute
//! A  inode kind              access ACL (0) or default ACL (1)
//! s  session                 session           a  session   window of its stored replies
//! r  session seq             stored reply      l  session chunk   write lease
//! W  inode                   open tail
//! mz                         S3 keys           mq         rate limits
//! k  client                  session of a client          q  session   time at which it lapsed
//! o  inode                   orphan: an object without a name
//! g  chunk                   dead chunk: servers that still have to delete it
//! v  server                  chunkserver       u  uuid   id of a chunkserver
//! h  server chunk shard      server-to-chunk index: one row per copy or shard
//! y  class                   storage class     z  class  its object count
//! w  inode                   trash: a deleted object that can be restored
//! e  time inode              trash expiry
//! je number                  event             jn         number of the latest event
//! js subject                 last recorded state of a subject of events
//! p  inode                   range of inode numbers reserved for delegated creates
//! Rc chunk                   range of reserved chunk ids      Rs session       the session's ranges
//! Lh inode session           locks, or the lock delegation    Lu inode chunk   version of a former holder's write lease
//! Lr session inode           unacknowledged revocation        Lf session       lowest request number that is not fenced
//! Cm                         counters of the cell map         Cs               this cell's slot and seal
//! Cr                         this cell's role                 Ch               time of its last handover
//! Cp                         peers in a shared directory
//! Ck                         progress of a failback           Cl inode         kept counterpart of a linked file
//! Cc cell                    cell              Cj cell   junction          Cx cell   removed cell
//! Kp                         security policy and authorities  Kn node          newest certificate of a node
//! Ss                         snapshots and subscribers        Si snapshot key  before-image of a row
//! Fp source inode index      staged chunk      Fc chunk   tag of an imported chunk      Ft tag chunk   the reverse
//! Hc                         current timeline                 Hp number        past timeline
//! Hf inode                   file that a lost history has changed
//! E                          confined sessions, and the places of objects; see `confinement::rows`
//! Q, U                       quotas and totals; see `usage`
//! V                          snapshots of trees, and shared chunks; see `tree`
//! M                          map of a shared directory; see `shared`
//! P, T                       pins and content tags; see `pin`
//! I                          rounds received from other cells; see `install`
//! ```

pub(crate) mod install;
pub(crate) mod pin;
pub(crate) mod shared;
pub(crate) mod tree;
pub(crate) mod usage;

use mooseng_types::{
    AclKind, CellId, ChunkId, ChunkIndex, ClassId, FileName, InodeId, NAME_MAX, ReplicaId, ServerId,
    SessionId, TimeNs,
};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) const FORMAT: [u8; 2] = *b"mf";
pub(crate) const APPLIED: [u8; 2] = *b"ma";
pub(crate) const COUNTERS: [u8; 2] = *b"mc";
pub(crate) const SETTINGS: [u8; 2] = *b"ms";
pub(crate) const MEMBERSHIP: [u8; 2] = *b"mm";
/// The key of the store's base entry row, which is local to each replica.
pub const BASE: [u8; 2] = *b"mb";
pub(crate) const DIGEST: [u8; 2] = *b"md";
pub(crate) const FORMAT_VERSION: [u8; 2] = *b"ml";
pub(crate) const INDEXED: [u8; 2] = *b"mh";
pub(crate) const VALUES: [u8; 2] = *b"mv";
pub(crate) const TOPOLOGY: [u8; 2] = *b"mt";
pub(crate) const REGIONS: [u8; 2] = *b"mr";
pub(crate) const CLOCK: [u8; 2] = *b"mk";
pub(crate) const HOME: [u8; 2] = *b"mi";
pub(crate) const TIMELINE: [u8; 2] = *b"Hc";
pub(crate) const CLASS_FLOOR: [u8; 2] = *b"my";

/// `.` and `..` have the cookies 1 and 2, and 0 is the start of a directory.
const FIRST_HASH: u64 = 3;
/// All cookies are below this one.
pub(crate) const COOKIES_END: u64 = 1 << 62;

/// A stack-allocated key: one or two ids, and a file or extended attribute name.
#[derive(Clone, Copy)]
pub(crate) struct NameKey {
    bytes: [u8; 17 + NAME_MAX],
    length: usize,
}

impl std::ops::Deref for NameKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

const fn one(table: u8, id: u64) -> [u8; 9] {
    let [a, b, c, d, e, f, g, h] = id.to_be_bytes();
    [table, a, b, c, d, e, f, g, h]
}

fn two(table: u8, first: u64, second: u64) -> [u8; 17] {
    let mut key = [table; 17];
    key[1..9].copy_from_slice(&first.to_be_bytes());
    key[9..].copy_from_slice(&second.to_be_bytes());
    key
}

fn named(prefix: &[u8], name: &[u8]) -> NameKey {
    let mut key = NameKey { bytes: [0; 17 + NAME_MAX], length: prefix.len() + name.len() };
    key.bytes[..prefix.len()].copy_from_slice(prefix);
    key.bytes[prefix.len()..key.length].copy_from_slice(name);
    key
}

/// The readdir cookie of a name: 62 bits, so that it is a positive `off_t`, and none of the reserved 0, 1 and 2.
#[must_use]
pub fn cookie(name: &FileName) -> u64 {
    (xxh3_64(name.as_bytes()) >> 2).max(FIRST_HASH)
}

pub(crate) fn past_timeline(number: u64) -> NameKey {
    named(b"Hp", &number.to_be_bytes())
}

/// The key prefix of the files that a lost history has changed.
pub(crate) const CHANGED_FILES: &[u8] = b"Hf";

pub(crate) fn changed_file(inode: InodeId) -> NameKey {
    named(CHANGED_FILES, &inode.raw().to_be_bytes())
}

pub(crate) fn inode(inode: InodeId) -> [u8; 9] {
    one(b'i', inode.raw())
}

pub(crate) fn dentry(parent: InodeId, name: &FileName) -> NameKey {
    named(&two(b'd', parent.raw(), cookie(name)), name.as_bytes())
}

/// Returns the name in a key created by [`dentry`].
pub(crate) fn dentry_name(key: &[u8]) -> &[u8] {
    key.get(17..).unwrap_or_default()
}

pub(crate) fn dentries(parent: InodeId) -> [u8; 9] {
    one(b'd', parent.raw())
}

pub(crate) fn dentries_from(parent: InodeId, hash: u64) -> [u8; 17] {
    two(b'd', parent.raw(), hash)
}

pub(crate) fn file_chunk(inode: InodeId, index: ChunkIndex) -> [u8; 13] {
    let mut key = [b'f'; 13];
    key[1..9].copy_from_slice(&inode.raw().to_be_bytes());
    key[9..].copy_from_slice(&index.raw().to_be_bytes());
    key
}

pub(crate) fn file_chunks(inode: InodeId) -> [u8; 9] {
    one(b'f', inode.raw())
}

pub(crate) fn chunk(chunk: ChunkId) -> [u8; 9] {
    one(b'c', chunk.raw())
}

pub(crate) fn inline(inode: InodeId) -> [u8; 9] {
    one(b'n', inode.raw())
}

pub(crate) fn target(inode: InodeId) -> [u8; 9] {
    one(b't', inode.raw())
}

/// Returns the key of an extended attribute. Valid names have at most 255 bytes; a longer one is truncated to a key
/// that matches no valid attribute.
pub(crate) fn xattr(inode: InodeId, name: &[u8]) -> NameKey {
    named(&one(b'x', inode.raw()), &name[..name.len().min(NAME_MAX + 8)])
}

pub(crate) fn xattrs(inode: InodeId) -> [u8; 9] {
    one(b'x', inode.raw())
}

/// The prefix of all ACLs.
pub(crate) const ACLS: &[u8] = b"A";

pub(crate) fn acl(inode: InodeId, kind: AclKind) -> [u8; 10] {
    // The fill value remains as the last byte.
    let mut key = [u8::from(kind == AclKind::Default); 10];
    key[..9].copy_from_slice(&one(ACLS[0], inode.raw()));
    key
}

pub(crate) fn session(session: SessionId) -> [u8; 9] {
    one(b's', session.raw())
}

pub(crate) fn lapse(session: SessionId) -> [u8; 9] {
    one(b'q', session.raw())
}

pub(crate) fn tail(inode: InodeId) -> [u8; 9] {
    one(b'W', inode.raw())
}

pub(crate) fn window(session: SessionId) -> [u8; 9] {
    one(b'a', session.raw())
}

pub(crate) fn response(session: SessionId, seq: u64) -> [u8; 17] {
    two(b'r', session.raw(), seq)
}

pub(crate) fn responses(session: SessionId) -> [u8; 9] {
    one(b'r', session.raw())
}

pub(crate) fn lease(session: SessionId, chunk: ChunkId) -> [u8; 17] {
    two(b'l', session.raw(), chunk.raw())
}

pub(crate) fn leases(session: SessionId) -> [u8; 9] {
    one(b'l', session.raw())
}

fn identity(table: u8, id: &[u8; 16]) -> [u8; 17] {
    let mut key = [table; 17];
    key[1..].copy_from_slice(id);
    key
}

pub(crate) fn client(client: &[u8; 16]) -> [u8; 17] {
    identity(b'k', client)
}

pub(crate) fn server_uuid(uuid: &[u8; 16]) -> [u8; 17] {
    identity(b'u', uuid)
}

pub(crate) fn orphan(inode: InodeId) -> [u8; 9] {
    one(b'o', inode.raw())
}

/// Returns the key of an orphan that may still get a name, such as a file made with `O_TMPFILE`. The key sorts among
/// the orphans but differs from [`orphan`], which the same file may need later. Each of the two keys is thus written
/// only once, as `delete_written_once` requires.
pub(crate) fn linkable(inode: InodeId) -> [u8; 10] {
    let mut key = [b'l'; 10];
    key[..9].copy_from_slice(&orphan(inode));
    key
}

pub(crate) fn trashed(inode: InodeId) -> [u8; 9] {
    one(b'w', inode.raw())
}

/// Returns a trash expiry key, ordered by time. Times before 1970 are clamped to 1970.
pub(crate) fn trash_end(end: TimeNs, inode: InodeId) -> [u8; 17] {
    two(b'e', u64::try_from(end.raw()).unwrap_or(0), inode.raw())
}

/// The key prefix of all inode number reservations.
pub(crate) const RESERVATIONS: &[u8] = b"p";

pub(crate) fn reservation(first: InodeId) -> [u8; 9] {
    one(b'p', first.raw())
}

/// The key prefixes of the chunk reservations, and of each session's list of them.
pub(crate) const CHUNK_RESERVATIONS: &[u8] = b"Rc";
pub(crate) const SESSION_RESERVATIONS: &[u8] = b"Rs";

pub(crate) fn chunk_reservation(first: ChunkId) -> NameKey {
    named(CHUNK_RESERVATIONS, &first.raw().to_be_bytes())
}

pub(crate) fn session_reservations(session: SessionId) -> NameKey {
    named(SESSION_RESERVATIONS, &session.raw().to_be_bytes())
}

/// The key prefix of all rows about file locks.
pub(crate) const LOCKS: &[u8] = b"L";

pub(crate) fn lock_holding(inode: InodeId, session: SessionId) -> Vec<u8> {
    [LOCKS, &two(b'h', inode.raw(), session.raw())].concat()
}

pub(crate) fn lock_unfenced(inode: InodeId, chunk: ChunkId) -> Vec<u8> {
    [LOCKS, &two(b'u', inode.raw(), chunk.raw())].concat()
}

pub(crate) fn lock_revoked(session: SessionId, inode: InodeId) -> Vec<u8> {
    [LOCKS, &two(b'r', session.raw(), inode.raw())].concat()
}

pub(crate) fn lock_fence(session: SessionId) -> Vec<u8> {
    [LOCKS, &one(b'f', session.raw())].concat()
}

pub(crate) const CELL_MAP: &[u8] = b"Cm";
pub(crate) const CELL_STATE: &[u8] = b"Cs";
pub(crate) const ROLE: &[u8] = b"Cr";
pub(crate) const MEMBERS: &[u8] = b"Cp";
pub(crate) const HANDED_OVER: &[u8] = b"Ch";
pub(crate) const FAILBACK: &[u8] = b"Ck";

/// The row that names the kept counterpart of a file whose other names a failback has yet to visit.
pub(crate) fn failback_copy(inode: InodeId) -> Vec<u8> {
    [b"Cl".as_slice(), &inode.raw().to_be_bytes()].concat()
}

/// The key prefixes of the cell map's rows.
pub(crate) const CELLS: &[u8] = b"Cc";
pub(crate) const JUNCTIONS: &[u8] = b"Cj";
pub(crate) const REMOVED_CELLS: &[u8] = b"Cx";

pub(crate) fn of_cell(prefix: &[u8], cell: CellId) -> Vec<u8> {
    [prefix, &cell.raw().to_be_bytes()].concat()
}

pub(crate) const SNAPSHOTS: &[u8] = b"Ss";
/// The key prefix of all before-images.
pub(crate) const IMAGES: &[u8] = b"Si";

pub(crate) fn image(snapshot: u64, key: &[u8]) -> Vec<u8> {
    [IMAGES, &snapshot.to_be_bytes(), key].concat()
}

/// Returns the key of the row that a before-image belongs to.
pub(crate) fn imaged(image: &[u8]) -> &[u8] {
    image.get(IMAGES.len() + 8..).unwrap_or_default()
}

/// The role of a row in the snapshots that a cell sends to other cells in *rounds*. A round with a base sends only a
/// *difference*: what has changed since that earlier snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Versioned {
    /// An inode, a directory entry or a path of a shared directory. A difference is a list of these keys.
    Listed,
    /// A part of this object, which changes with it.
    PartOf(InodeId),
    /// A row that a round reads but does not list, such as a chunk, which repair changes without changing the file.
    Placement,
    /// A row that a round reads only in some cells. Its writers ask for the before-image.
    OnRequest,
}

/// Returns `None` for a row that snapshots do not cover.
pub(crate) fn versioned(key: &[u8]) -> Option<Versioned> {
    match key.first()? {
        b'i' | b'd' => Some(Versioned::Listed),
        b'n' | b't' | b'x' | b'A' | b'Q' => Some(Versioned::PartOf(InodeId::from_raw(number_at(key, 1)))),
        b'T' if key.starts_with(pin::CONTENT_TAGS) => Some(Versioned::Placement),
        b'M' if key.starts_with(shared::PATHS) || key == shared::KNOWN => Some(Versioned::Listed),
        b'M' if key.starts_with(shared::BINDINGS) => Some(Versioned::Placement),
        b'f' | b'c' => Some(Versioned::Placement),
        b'V' if key.starts_with(tree::REFERENCES) => Some(Versioned::Placement),
        b'w' => Some(Versioned::OnRequest),
        _ => None,
    }
}

/// Returns the lowest key above this one.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The key prefix of all join tokens.
pub(crate) const JOIN_TOKENS: &[u8] = b"mn";
pub(crate) const S3_KEYS: &[u8] = b"mz";
pub(crate) const RATE_LIMITS: &[u8] = b"mq";

pub(crate) fn join_token(id: u64) -> Vec<u8> {
    [JOIN_TOKENS, &id.to_be_bytes()].concat()
}

/// The key prefix of all exports.
pub(crate) const EXPORTS: &[u8] = b"mx";
pub(crate) const NEXT_EXPORT: &[u8] = b"mw";

pub(crate) fn export(id: mooseng_types::ExportId) -> Vec<u8> {
    [EXPORTS, &id.raw().to_be_bytes()].concat()
}

pub(crate) const SECURITY: &[u8] = b"Kp";
/// The key prefix of the nodes' certificates.
pub(crate) const NODES: &[u8] = b"Kn";

pub(crate) fn node(node: &[u8; 16]) -> Vec<u8> {
    [NODES, node].concat()
}

/// The key prefix of all events.
pub(crate) const EVENTS: &[u8] = b"je";
pub(crate) const LAST_EVENT: &[u8] = b"jn";
/// The key prefix of the subjects' last recorded states.
pub(crate) const EVENT_SUBJECTS: &[u8] = b"js";

pub(crate) fn event(number: u64) -> Vec<u8> {
    [EVENTS, &number.to_be_bytes()].concat()
}

pub(crate) fn event_subject(subject: &str) -> Vec<u8> {
    [EVENT_SUBJECTS, subject.as_bytes()].concat()
}

pub(crate) fn dead_chunk(chunk: ChunkId) -> [u8; 9] {
    one(b'g', chunk.raw())
}

pub(crate) fn server(server: ServerId) -> [u8; 5] {
    let [a, b, c, d] = server.raw().to_be_bytes();
    [b'v', a, b, c, d]
}

/// Returns the key prefix of a server's copies and shards.
pub(crate) fn replicas_on(server: ServerId) -> [u8; 5] {
    let [a, b, c, d] = server.raw().to_be_bytes();
    [b'h', a, b, c, d]
}

pub(crate) fn server_replica(server: ServerId, replica: ReplicaId) -> [u8; 14] {
    // The fill value remains as the last byte.
    let mut key = [replica.index(); 14];
    key[..5].copy_from_slice(&replicas_on(server));
    key[5..13].copy_from_slice(&replica.chunk().raw().to_be_bytes());
    key
}

/// Parses a key created by [`server_replica`]; `None` for any other key.
pub(crate) fn parse_replica(key: &[u8]) -> Option<(ServerId, ReplicaId)> {
    let &[b'h', .., index] = key else { return None };
    let replica = ReplicaId::new(ChunkId::from_raw(number_at(key, 5)), index)?;
    (key.len() == 14).then_some((ServerId::from_raw(short_number_at(key, 1)), replica))
}

fn of_class(table: u8, class: ClassId) -> [u8; 3] {
    let [a, b] = class.raw().to_be_bytes();
    [table, a, b]
}

pub(crate) fn class(class: ClassId) -> [u8; 3] {
    of_class(b'y', class)
}

pub(crate) fn class_objects(class: ClassId) -> [u8; 3] {
    of_class(b'z', class)
}

/// Returns the class in a key of either class table.
pub(crate) fn class_at(key: &[u8]) -> ClassId {
    let bytes = key.get(1..3).and_then(|bytes| bytes.try_into().ok());
    ClassId::from_raw(bytes.map_or(0, u16::from_be_bytes))
}

/// Returns the big-endian number at offset `at`, or 0 if the key is too short, which no valid key is.
pub(crate) fn number_at(key: &[u8], at: usize) -> u64 {
    key.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Returns the big-endian 32-bit number at offset `at`.
pub(crate) fn short_number_at(key: &[u8], at: usize) -> u32 {
    key.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes)
}
