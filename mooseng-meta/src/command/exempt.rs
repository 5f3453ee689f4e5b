//! The commands that quotas, open tails, read-only cells and the limits of shared cells do not restrict.

/// A pattern for the commands that administer the cluster, replicate or repair. It names every variant, so that a new one
/// does not compile until it is listed here or has an arm in each check. One with which a client changes a file or a
/// directory needs those arms.
macro_rules! exempt_commands {
    () => {
        $crate::Command::Cluster(
            $crate::command::ClusterCommand::Bootstrap { .. }
                | $crate::command::ClusterCommand::OpenSession { .. }
                | $crate::command::ClusterCommand::CloseSession { .. }
                | $crate::command::ClusterCommand::LapseSession { .. }
                | $crate::command::ClusterCommand::RevokeLease { .. }
                | $crate::command::ClusterCommand::RegisterServer { .. }
                | $crate::command::ClusterCommand::RaiseLevel { .. }
                | $crate::command::ClusterCommand::IndexChunks { .. }
                | $crate::command::ClusterCommand::ReserveInodes
                | $crate::command::ClusterCommand::RefuseGrowth
                | $crate::command::ClusterCommand::ReserveChunks(_)
                | $crate::command::ClusterCommand::SetServerMode { .. }
                | $crate::command::ClusterCommand::ForgetServer { .. }
                | $crate::command::ClusterCommand::SetValue { .. }
                | $crate::command::ClusterCommand::SetTopology { .. }
                | $crate::command::ClusterCommand::RecordEvents { .. }
                | $crate::command::ClusterCommand::Region(_)
                | $crate::command::ClusterCommand::Cell(_)
                | $crate::command::ClusterCommand::Snapshot(_)
                | $crate::command::ClusterCommand::Role(_)
                | $crate::command::ClusterCommand::Member(_)
                | $crate::command::ClusterCommand::Pin(_)
                | $crate::command::ClusterCommand::JoinToken(_)
                | $crate::command::ClusterCommand::Confine(_)
                | $crate::command::ClusterCommand::Export(_)
                | $crate::command::ClusterCommand::Security(_)
                | $crate::command::ClusterCommand::Inherit(_)
                | $crate::command::ClusterCommand::Stage(_)
                | $crate::command::ClusterCommand::Install(_)
                | $crate::command::ClusterCommand::Merge(_)
                | $crate::command::ClusterCommand::Timeline(_)
                | $crate::command::ClusterCommand::AdjustClock { .. }
                | $crate::command::ClusterCommand::RestartSession { .. }
                | $crate::command::ClusterCommand::AdvanceUsage
                | $crate::command::ClusterCommand::Quota(_)
                | $crate::command::ClusterCommand::Tree(_),
        ) | $crate::Command::Repair(
            $crate::command::RepairCommand::AddReplica { .. }
                | $crate::command::RepairCommand::RemoveReplica { .. }
                | $crate::command::RepairCommand::BeginSettle { .. }
                | $crate::command::RepairCommand::EndSettle { .. }
                | $crate::command::RepairCommand::EndSettleSparse { .. }
                | $crate::command::RepairCommand::Reshape { .. }
                | $crate::command::RepairCommand::MovePart { .. }
                | $crate::command::RepairCommand::ReapOrphans { .. }
                | $crate::command::RepairCommand::ForgetDead { .. }
                | $crate::command::RepairCommand::RecoverTail { .. },
        ) | $crate::Command::Class(
            $crate::command::ClassCommand::Create { .. }
                | $crate::command::ClassCommand::Change { .. }
                | $crate::command::ClassCommand::Import { .. }
                | $crate::command::ClassCommand::Remove { .. },
        ) | $crate::Command::Trash($crate::command::TrashCommand::Purge { .. })
    };
}

pub(super) use exempt_commands;
