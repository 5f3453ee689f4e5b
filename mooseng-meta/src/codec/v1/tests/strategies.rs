//! Proptest strategies for every encoded type.

use bytes::Bytes;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    Attr, Attributes, ByteRanges, CHUNK_SIZE, ChunkId, ChunkIndex, ChunkVersion, ClassId, ClassName,
    ClusterId, FileKind, FileName, FormatVersion, FsError, Goal, InodeId, Labels, MasterId, ReplicaId,
    RequestId, ServerId, SessionId, SetAttr, SetTime, StorageClass, Strictness, TimeNs, Topology,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::chunk::{ChunkRow, PatchBase};
use crate::codec::v1::row::chunk::DeadChunk;
use crate::command::{
    AttrCommand, ClassCommand, ClusterCommand, Command, CommandBatch, CommittedChunk, ContentCommand,
    DeferredChange, DelegatedOp, Entry, NameCommand, RenameMode, RepairCommand, Request, TrashCommand,
    XattrMode,
};
use crate::layout::{Layout, Stripe};
use crate::membership::{Member, Membership};
use crate::reply::{Reply, WriteGrant};
use crate::server::{ServerMode, ServerPlace};

pub(crate) fn inodes() -> impl Strategy<Value = InodeId> {
    prop_oneof![1u64..9, any::<u64>()].prop_map(InodeId::from_raw)
}

fn sessions() -> impl Strategy<Value = SessionId> {
    any::<u64>().prop_map(SessionId::from_raw)
}

fn names() -> impl Strategy<Value = FileName> {
    vec(any::<u8>(), 1..256).prop_filter_map("not a name", |bytes| FileName::parse(&bytes).ok())
}

pub(crate) fn servers() -> impl Strategy<Value = Vec<ServerId>> {
    vec(server(), 0..5)
}

fn payload() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..300).prop_map(Bytes::from)
}

pub(crate) fn times() -> impl Strategy<Value = TimeNs> {
    any::<i64>().prop_map(TimeNs::from_raw)
}

pub(crate) fn kinds() -> impl Strategy<Value = FileKind> {
    (0u8..16).prop_filter_map("no kind", FileKind::from_raw)
}

pub(crate) fn memberships() -> impl Strategy<Value = Membership> {
    let member = (any::<u16>(), any::<u32>(), ".{0,12}", ".{0,20}", any::<bool>(), any::<bool>()).prop_map(
        |(number, incarnation, name, address, voter, wants_vote)| {
            let id = MasterId::new(number, incarnation);
            Member { id, name, address, voter, wants_vote }
        },
    );
    (any::<u64>(), vec(member, 0..9)).prop_map(|(epoch, members)| {
        let mut group = Membership { epoch, members: Vec::new() };
        members.into_iter().for_each(|member| group.put(member));
        group
    })
}

fn chunks() -> impl Strategy<Value = ChunkId> {
    any::<u64>().prop_map(ChunkId::from_raw)
}

pub(crate) fn format_versions() -> impl Strategy<Value = FormatVersion> {
    prop_oneof![
        Just(FormatVersion::FIRST),
        Just(FormatVersion::IDENTITY),
        Just(FormatVersion::CLASSES),
        Just(FormatVersion::ADMINISTRATION),
        Just(FormatVersion::CODES),
        Just(FormatVersion::DIRECT),
        Just(FormatVersion::PATCHES)
    ]
}

fn server() -> impl Strategy<Value = ServerId> {
    any::<u32>().prop_map(ServerId::from_raw)
}

/// Generates dead chunks with only copies, or with shards.
pub(crate) fn dead_chunks() -> impl Strategy<Value = DeadChunk> {
    let replicas = || vec((server(), 0..=ReplicaId::INDEX_MAX), 0..50);
    prop_oneof![vec((server(), Just(0)), 0..5), replicas()].prop_map(DeadChunk)
}

fn layouts() -> impl Strategy<Value = Layout> {
    let stripe = (1..=ReplicaId::DATA_MAX, 0..=ReplicaId::PARITY_MAX).prop_flat_map(|(k, m)| {
        let replicas = vec(server(), usize::from(k) + usize::from(m));
        replicas.prop_filter_map("no stripe", move |replicas| Stripe::new(k, m, replicas))
    });
    prop_oneof![servers().prop_map(Layout::Copies), stripe.prop_map(Layout::Striped)]
}

pub(crate) fn chunk_rows() -> impl Strategy<Value = ChunkRow> {
    let versions = [versions(), versions()];
    let below = option::of((chunks(), ranges()).prop_map(|(chunk, patched)| PatchBase { chunk, patched }));
    let flags = (any::<u32>(), any::<bool>(), option::of(ranges()).prop_map(Option::unwrap_or_default));
    (inodes(), indexes(), versions, option::of(sessions()), layouts(), flags, below).prop_map(
        |(inode, index, [committed, granted], lease, layout, (valid_length, differs, holes), below)| {
            ChunkRow { inode, index, committed, granted, lease, layout, valid_length, differs, below, holes }
        },
    )
}

fn ranges() -> impl Strategy<Value = ByteRanges> {
    let range = (0..CHUNK_SIZE as u32, 1..99_999u32);
    vec(range, 0..9).prop_map(|ranges| {
        ranges.into_iter().map(|(from, length)| from..(from + length).min(CHUNK_SIZE as u32)).collect()
    })
}

fn versions() -> impl Strategy<Value = ChunkVersion> {
    any::<u32>().prop_map(ChunkVersion::from_raw)
}

fn indexes() -> impl Strategy<Value = ChunkIndex> {
    any::<u32>().prop_map(ChunkIndex::from_raw)
}

fn set_times() -> impl Strategy<Value = SetTime> {
    prop_oneof![Just(SetTime::Now), times().prop_map(SetTime::At)]
}

fn changes() -> impl Strategy<Value = SetAttr> {
    let numbers = (option::of(any::<u16>()), option::of(any::<u32>()), option::of(any::<u32>()));
    (numbers, option::of(any::<u64>()), option::of(set_times()), option::of(set_times()))
        .prop_map(|((mode, uid, gid), size, atime, mtime)| SetAttr { mode, uid, gid, size, atime, mtime })
}

fn cluster_commands() -> impl Strategy<Value = Command> {
    prop_oneof![
        (any::<[u8; 16]>(), any::<u8>()).prop_map(|(id, copies)| ClusterCommand::Bootstrap {
            cluster: ClusterId::from_bytes(id),
            copies
        }
        .into()),
        (any::<[u8; 16]>(), ".{0,20}").prop_map(|(client, name)| ClusterCommand::OpenSession {
            client,
            name
        }
        .into()),
        sessions().prop_map(|session| ClusterCommand::CloseSession { session }.into()),
        sessions().prop_map(|session| ClusterCommand::RestartSession { session }.into()),
        (any::<[u8; 16]>(), ".{0,20}", ".{0,20}").prop_map(|(uuid, name, address)| {
            ClusterCommand::RegisterServer { uuid, name, address, place: None }.into()
        }),
        (any::<[u8; 16]>(), ".{0,20}", ".{0,20}", places()).prop_map(|(uuid, name, address, place)| {
            ClusterCommand::RegisterServer { uuid, name, address, place: Some(place) }.into()
        }),
        (any::<u32>(), modes()).prop_map(|(server, mode)| {
            ClusterCommand::SetServerMode { server: ServerId::from_raw(server), mode }.into()
        }),
        any::<u32>()
            .prop_map(|server| ClusterCommand::ForgetServer { server: ServerId::from_raw(server) }.into()),
        (".{0,20}", option::of(".{0,20}"))
            .prop_map(|(name, value)| ClusterCommand::SetValue { name, value }.into()),
        vec((any::<[u8; 4]>(), 0u8..=32, "[a-z]{1,4}(\\|[a-z]{1,4})?"), 0..4)
            .prop_map(|lines| ClusterCommand::SetTopology { topology: topology(&lines) }.into()),
        format_versions()
            .prop_map(|format_version| ClusterCommand::RaiseLevel { level: format_version }.into()),
        (chunks(), any::<u32>()).prop_map(|(from, count)| ClusterCommand::IndexChunks { from, count }.into()),
        (chunks(), versions(), any::<u32>()).prop_map(|(chunk, version, server)| RepairCommand::AddReplica {
            chunk,
            version,
            server: ServerId::from_raw(server)
        }
        .into()),
        (chunks(), any::<u32>()).prop_map(|(chunk, server)| RepairCommand::RemoveReplica {
            chunk,
            server: ServerId::from_raw(server)
        }
        .into()),
        (chunks(), versions())
            .prop_map(|(chunk, granted)| RepairCommand::BeginSettle { chunk, granted }.into()),
        (chunks(), versions())
            .prop_map(|(chunk, version)| RepairCommand::EndSettle { chunk, version }.into()),
        (chunks(), versions(), ranges()).prop_map(|(chunk, version, zeros)| RepairCommand::EndSettleSparse {
            chunk,
            version,
            zeros
        }
        .into()),
        (chunks(), versions(), layouts()).prop_map(|(chunk, version, layout)| RepairCommand::Reshape {
            chunk,
            version,
            layout
        }
        .into()),
        (chunks(), versions(), any::<u8>(), server()).prop_map(|(chunk, version, index, server)| {
            RepairCommand::MovePart { chunk, version, index, server }.into()
        }),
        vec(inodes(), 0..5).prop_map(|inodes| RepairCommand::ReapOrphans { inodes }.into()),
        vec(chunks(), 0..5).prop_map(|chunks| RepairCommand::ForgetDead { chunks }.into()),
    ]
}

fn topology(lines: &[([u8; 4], u8, String)]) -> Topology {
    let line =
        |([a, b, c, d], bits, site): &([u8; 4], u8, String)| format!("{a}.{b}.{c}.{d}/{bits} {site}\n");
    Topology::parse(&lines.iter().map(line).collect::<String>()).unwrap()
}

/// Generates goals in user syntax.
fn goals() -> impl Strategy<Value = Goal> {
    const GOALS: [&str; 7] = ["*", "2", "A,B", "3BC/[RACK]:s", "ssd&!x+A[B+C]", "3/AX-Z+hdd:l", "9*"];
    prop::sample::select(&GOALS[..]).prop_map(|text| text.parse().unwrap())
}

pub(crate) fn classes() -> impl Strategy<Value = StorageClass> {
    let numbers = (any::<u32>(), any::<u64>(), [any::<u32>(), any::<u32>()], any::<u8>());
    let others = [option::of(goals()), option::of(goals()), option::of(goals())];
    let strictness = prop::sample::select(&Strictness::ALL[..]);
    ("[a-z0-9][a-zA-Z0-9._+-]{0,20}", goals(), others, numbers, strictness, "[^\\p{C}]{0,40}").prop_map(
        |(name, keep, [create, archive, trash], numbers, strictness, description)| {
            let (archive_delay_s, archive_length_min_bytes, retentions, priority) = numbers;
            let [trash_retention_s, trash_retention_min_s] = retentions;
            StorageClass {
                name: ClassName::parse(&name).unwrap(),
                keep,
                create,
                archive,
                trash,
                archive_delay_s,
                archive_length_min_bytes,
                trash_retention_s,
                trash_retention_min_s,
                strictness,
                priority,
                description,
            }
        },
    )
}

pub(crate) fn modes() -> impl Strategy<Value = ServerMode> {
    prop_oneof![
        Just(ServerMode::Normal),
        Just(ServerMode::Draining),
        times().prop_map(|until| ServerMode::Maintenance { until }),
    ]
}

pub(crate) fn places() -> impl Strategy<Value = ServerPlace> {
    (prop::sample::subsequence(&["A", "B", "rack-friendly", "ssd"][..], 0..4), ".{0,9}", ".{0,9}").prop_map(
        |(labels, region, rack)| ServerPlace { labels: Labels::parse(&labels).unwrap(), region, rack },
    )
}

fn class_commands() -> impl Strategy<Value = Command> {
    let ids = || any::<u16>().prop_map(ClassId::from_raw);
    let imports = (vec(classes(), 0..3), any::<bool>());
    prop_oneof![
        classes().prop_map(|class| ClassCommand::Create { class: Box::new(class) }.into()),
        (ids(), classes()).prop_map(|(id, class)| ClassCommand::Change { id, class: Box::new(class) }.into()),
        imports.prop_map(|(classes, replace)| ClassCommand::Import { classes, replace }.into()),
        ids().prop_map(|id| ClassCommand::Remove { id }.into()),
        (ids(), vec(inodes(), 0..5)).prop_map(|(id, inodes)| ClassCommand::Set { id, inodes }.into()),
    ]
}

fn trash_commands() -> impl Strategy<Value = Command> {
    prop_oneof![
        (inodes(), inodes(), names()).prop_map(|(inode, parent, name)| TrashCommand::Restore {
            inode,
            parent,
            name
        }
        .into()),
        vec(inodes(), 0..5).prop_map(|inodes| TrashCommand::Purge { inodes }.into()),
    ]
}

fn name_commands() -> impl Strategy<Value = Command> {
    let modes =
        prop_oneof![Just(RenameMode::Replace), Just(RenameMode::NoReplace), Just(RenameMode::Exchange)];
    let numbers = (any::<u16>(), any::<u32>(), any::<u32>(), any::<u32>());
    prop_oneof![
        (inodes(), names(), kinds(), numbers, payload()).prop_map(
            |(parent, name, kind, (mode, uid, gid, rdev), target)| NameCommand::Create {
                parent,
                name,
                kind,
                mode,
                umasked: 0,
                uid,
                gid,
                rdev,
                target
            }
            .into()
        ),
        (inodes(), inodes(), names()).prop_map(|(inode, new_parent, new_name)| NameCommand::Link {
            inode,
            new_parent,
            new_name
        }
        .into()),
        (inodes(), names()).prop_map(|(parent, name)| NameCommand::Unlink { parent, name }.into()),
        (inodes(), names()).prop_map(|(parent, name)| NameCommand::Rmdir { parent, name }.into()),
        (inodes(), names(), inodes(), names(), modes).prop_map(
            |(parent, name, new_parent, new_name, mode)| {
                NameCommand::Rename { parent, name, new_parent, new_name, mode }.into()
            }
        ),
    ]
}

fn file_commands() -> impl Strategy<Value = Command> {
    let modes = prop_oneof![Just(XattrMode::Any), Just(XattrMode::Create), Just(XattrMode::Replace)];
    let blocks =
        option::of((ranges(), ranges()).prop_map(|(written, punched)| BlockChanges::new(written, punched)));
    let committed = (indexes(), chunks(), versions(), any::<bool>(), ranges(), blocks.boxed()).prop_map(
        |(index, chunk, version, release, written, blocks)| CommittedChunk {
            opens_tail: !release && blocks.is_some(),
            index,
            chunk,
            version,
            release,
            written,
            blocks,
        },
    );
    prop_oneof![
        (inodes(), changes(), option::of(sessions()))
            .prop_map(|(inode, change, session)| AttrCommand::SetAttr { inode, change, session }.into()),
        (inodes(), payload(), payload(), modes)
            .prop_map(|(inode, name, value, mode)| AttrCommand::SetXattr { inode, name, value, mode }.into()),
        (inodes(), payload()).prop_map(|(inode, name)| AttrCommand::RemoveXattr { inode, name }.into()),
        (sessions(), inodes(), indexes(), [servers(), servers(), servers()], any::<[bool; 2]>()).prop_map(
            |(session, inode, index, [candidates, failed, up], [nothing_written, renew])| {
                ContentCommand::GrantWrite {
                    session,
                    inode,
                    index,
                    candidates,
                    failed,
                    up,
                    nothing_written,
                    renew,
                }
                .into()
            }
        ),
        (sessions(), inodes(), indexes(), layouts()).prop_map(|(session, inode, index, layout)| {
            ContentCommand::GrantParts { session, inode, index, layout }.into()
        }),
        (sessions(), inodes(), any::<u64>(), option::of(times()), vec(committed, 0..4)).prop_map(
            |(session, inode, size_at_least, mtime, chunks)| ContentCommand::CommitWrite {
                session,
                inode,
                size_at_least,
                mtime,
                chunks
            }
            .into()
        ),
        (inodes(), any::<u32>(), any::<bool>(), payload()).prop_map(|(inode, offset, append, data)| {
            ContentCommand::WriteInline { inode, offset, append, data }.into()
        }),
        (sessions(), inodes(), chunks(), any::<u32>()).prop_map(|(session, inode, chunk, length)| {
            ContentCommand::CommitPacked { session, inode, chunk, length }.into()
        }),
        (sessions(), inodes(), vec(indexes(), 0..5)).prop_map(|(session, inode, indexes)| {
            ContentCommand::ReleaseLease { session, inode, indexes }.into()
        }),
    ]
}

pub(crate) fn entries() -> impl Strategy<Value = Entry> {
    let request = (sessions(), any::<u64>(), any::<u64>())
        .prop_map(|(session, seq, acked_below)| Request { id: RequestId { session, seq }, acked_below });
    // Unboxed, the strategies overflow a test thread's stack in an unoptimised build.
    let change = prop_oneof![2 => name_commands().boxed(), 1 => file_commands().boxed()];
    let deferred = (file_commands().boxed(), times(), option::of(any::<u64>()))
        .prop_filter_map("cannot be deferred", |(change, timestamp, content)| {
            DeferredChange::new(change, timestamp, content).ok()
        });
    let delegated = (
        prop_oneof![name_commands().boxed(), file_commands().boxed()],
        inodes(),
        option::of(inodes()),
        times(),
    )
        .prop_filter_map("cannot be delegated", |(change, inode, replaced, timestamp)| {
            DelegatedOp::new(change, (inode, replaced), timestamp).ok()
        });
    let change = prop_oneof![3 => change, 1 => deferred.prop_map(Command::from), 1 => delegated.prop_map(Command::from)];
    let batch = vec(change, 1..5)
        .prop_filter_map("no batch", |changes| Some(CommandBatch::new(changes).ok()?.into()));
    let command = prop_oneof![
        4 => cluster_commands().boxed(),
        4 => name_commands().boxed(),
        4 => file_commands().boxed(),
        2 => class_commands().boxed(),
        1 => trash_commands().boxed(),
        1 => batch
    ];
    (times(), option::of(request), command).prop_map(|(stamp, request, command)| Entry {
        stamp,
        request,
        command,
    })
}

pub(crate) fn responses() -> impl Strategy<Value = Reply> {
    let numbers = (any::<u16>(), any::<u32>(), any::<u32>(), any::<u32>(), any::<u32>());
    let attr = (
        inodes(),
        any::<u64>(),
        kinds(),
        numbers,
        [any::<u64>(), any::<u64>()],
        [times(), times(), times(), times()],
    );
    let attrs = attr.prop_map(|(inode, generation, kind, (mode, uid, gid, nlink, rdev), sizes, times)| {
        let ([size, content_version], [atime, mtime, ctime, btime]) = (sizes, times);
        Attr {
            inode,
            generation,
            kind,
            mode,
            uid,
            gid,
            nlink,
            rdev,
            size,
            atime,
            mtime,
            ctime,
            btime,
            content_version,
            bare: false,
        }
    });
    let attrs = attrs.prop_map(Attributes::from).boxed();
    let grant = (
        chunks(),
        [versions(), versions()],
        servers(),
        any::<u32>(),
        option::of(payload()),
        any::<bool>(),
        attrs.clone(),
    );
    let grant =
        grant.prop_map(|(chunk, [base_version, version], servers, valid_length, inline, fresh, attr)| {
            WriteGrant { chunk, base_version, version, servers, valid_length, inline, fresh, attr }
        });
    let one = prop_oneof![
        Just(Reply::Done),
        attrs.prop_map(Reply::Attr),
        sessions().prop_map(Reply::Session),
        any::<u32>().prop_map(|raw| Reply::Server(ServerId::from_raw(raw))),
        grant.prop_map(Reply::Grant),
        any::<u16>().prop_map(|raw| Reply::Class(ClassId::from_raw(raw))),
        any::<u32>().prop_map(Reply::Changed),
        inodes().prop_map(Reply::Inodes),
        chunks().prop_map(Reply::Chunks),
        (0u32..30).prop_map(|code| Reply::Refused(FsError::from_code(code))),
    ];
    prop_oneof![9 => one.clone(), 1 => vec(one, 0..5).prop_map(Reply::Batch)]
}
