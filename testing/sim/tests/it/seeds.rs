//! Regression seeds, each with the bug that it found. They are kept even if their runs change.

use mooseng_sim::Shape;

/// A full run has all of them, and the default run the first of each shape.
pub(crate) const REGRESSION_SEEDS: &[(u64, Shape)] = &[
    // A chunkserver that started on a full disk hid the copies it had found dirty.
    (101, Shape::One),
    (70, Shape::Three),
    // A copy created before its server was killed, and synced afterwards, had no durable directory entry.
    (37, Shape::Three),
    (39, Shape::Three),
    (72, Shape::Three),
    (114, Shape::Three),
    (128, Shape::Three),
    (165, Shape::Three),
    // A sync after a restart acknowledged writes that the power loss had destroyed.
    (386, Shape::Three),
    (575, Shape::Three),
    // A new copy lost in a power cut was recreated by the next write under the same lease.
    (10, Shape::Three),
    (145, Shape::Three),
    (368, Shape::Three),
    (375, Shape::Three),
    // After a power loss and two restarts, a chunkserver lost track of an interrupted lease and acknowledged its sync.
    (961_532_310_169, Shape::Five),
    // A learner became a voter before its snapshot had arrived; then the only master with the state was lost.
    (208_530_284_579, Shape::Three),
    // A master was leader or candidate when it learned of its own removal.
    (18, Shape::Five),
    // A log segment created before its master was killed, and appended to afterwards, had no durable directory entry.
    (840_806_868_890, Shape::Three),
    // Deadlock: a client's small write waited for a lease that only the masters knew of, and the lease's release waited
    // for the write.
    (608_920_376_028, Shape::Five),
    // A master received a snapshot instead of the entry that raised the format version, and kept a chunkserver connected
    // that did not support it.
    (667, Shape::Mixed),
    // The simulator itself restarted a server whose dirty copy had bit rot, which no server can detect.
    (700_000_000_952, Shape::Mixed),
    // Copies differed where a dead writer had left data within the file length, and the first server was down for a
    // while.
    (1072, Shape::Mixed),
    // A master led a cell before it had any state of the root group. It listed no servers for a chunk, whose copies
    // then appeared lost.
    (800_000_000_119, Shape::ThreeCells),
    (785, Shape::ThreeCells),
    // A reconciled copy stayed dirty until the next sync, and was in doubt after the next crash.
    (506, Shape::Mixed),
    // A copy missing from a server's full report was waited for forever.
    (51, Shape::ThreeCells),
    // A writer continued without one server; the other then lost its disk, and the copy with all committed data was
    // ignored.
    (1680, Shape::Healing),
    // A copy was to move to an emptier server, which then received a replacement for a lost copy, so the move never
    // finished.
    (430, Shape::Healing),
    // A full server refused a write that another had taken, and the copies stayed different.
    (2056, Shape::One),
    (2773, Shape::FiveCells),
    // After the format version rose, chunks that it made reconcilable were not checked again.
    (2092, Shape::Mixed),
    // Shards left by one attempt kept their servers from receiving those of the next.
    (916_430_664_594, Shape::Erasure),
    // The copy of a chunk without committed data stayed on a drained disk.
    (916_430_664_605, Shape::Disks),
    // The class changed during encoding, and shards of the old code were mistaken for those of the new one.
    (1_036_458_263_419, Shape::Erasure),
    // Shards on restarted servers were rebuilt instead of verified, and no server was left for them.
    (1_036_458_263_442, Shape::Erasure),
    // While some servers were too busy for their shards, the others were asked for theirs repeatedly, until none was
    // left.
    (35_270_471_774, Shape::Erasure),
    (35_270_471_779, Shape::Erasure),
    // A shard on a draining server found no destination, because counting it there seemed to be enough shards.
    (19_324_168_677, Shape::Erasure),
    // Leftover shards occupied all free servers, so a drain found no destination, and they were not removed until it
    // did.
    (56, Shape::Pairs),
    // Content sent under an expired session waited for the same client's next session, which waited for that content.
    (212, Shape::Pairs),
    // The writer of a patch looked for the underlying shards at their locations as of the grant, and its read failed.
    (218, Shape::Pairs),
    // Inconsistent shards were condemned. One was rebuilt, the row accepted all of them, and then the other commands
    // arrived.
    (1123, Shape::Pairs),
    // Two draining servers had the same shard, and the row alternated between them forever.
    (1314, Shape::Pairs),
    // A server's registration was proposed before the format version rose and applied after, so its region was lost.
    (8, Shape::Regions),
    // Appenders in several regions each lost the lease to a recall while they prepared the copies.
    (16, Shape::Regions),
    (12, Shape::Tiebreaker),
    // A file was delegated while another client's change to it was being committed, so a chmod was lost.
    (38, Shape::Tiebreaker),
    // A lost copy was found while Protected, when it could not be removed, and its chunk was never assessed again.
    (29, Shape::Regions),
    // A recovery ended while a leased chunk still listed a destroyed copy.
    (1_025_620_772_555, Shape::Tiebreaker),
    // The simulator itself aged files by the leader's clock, which the other masters had outvoted.
    (1_040_630_246_013, Shape::Disks),
    // The simulator itself counted the copies of a deleted chunk that a client had written as shards.
    (1_040_630_246_079, Shape::Erasure),
    // The simulator itself expected a full disk to retain a surplus packed copy.
    (789_926_208_206, Shape::Five),
    // A surplus packed copy was deleted without quarantine, because the disk had been full when it was last measured.
    (789_926_208_182, Shape::Healing),
    // A new cluster started at a format version that a registering chunkserver did not support.
    (913_562_019_060, Shape::Mixed),
    // A new cluster stayed at format version 1, because a chunkserver had not reconnected after an election.
    (913_562_019_067, Shape::Regions),
    // A decoding started again whenever the first two copies to finish were in one region.
    (772_684_897_670, Shape::Regions),
];
