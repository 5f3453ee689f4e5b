//! Storage class requests: list and change classes, and assign them to objects.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClassCommand, Command, MetaState, SET_CLASS_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::class::derived;
use mooseng_types::{CLASSES_MAX, ClassId, ClassName, ClassState, FormatVersion, InodeId, StorageClass};

use crate::group::{Group, Groups};
use crate::multiregion::placement::protection::check_goal;
use crate::multiregion::placement::{Fit, Placed};
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{at_most, decode, rejected, require_version};
use crate::service::overview::Overview;
use crate::service::placement::place;

/// Replies to a storage class request, or returns the command to propose. Only the leader knows which servers are up.
pub(crate) fn dispatch(
    view: Overview<'_>,
    groups: &Groups,
    now: Duration,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let group = groups.root();
    group.must_serve_reads(now)?;
    require_version(group.state(), FormatVersion::CLASSES, "storage classes")?;
    match kind {
        pb::ListClassesRequest::KIND => list(view.cluster, groups, now, &decode(body)?),
        pb::PutClassRequest::KIND => put(view.cluster, group, now, &decode(body)?),
        pb::ImportClassesRequest::KIND => import(view.cluster, group, now, &decode(body)?),
        pb::RemoveClassRequest::KIND => remove(view, groups, now, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

/// Like [`dispatch`], for the requests about the classes of a cell's objects.
pub(crate) fn dispatch_for_objects(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    require_version(group.state(), FormatVersion::CLASSES, "storage classes")?;
    match kind {
        pb::SetClassRequest::KIND => set(group, decode(body)?),
        pb::ExplainClassRequest::KIND => explain(cluster, group.state(), now, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn list(
    cluster: &Cluster,
    groups: &Groups,
    now: Duration,
    request: &pb::ListClassesRequest,
) -> Result<Action, CallError> {
    let state = groups.root().state();
    let classes =
        if request.name.is_empty() { state.goals().classes() } else { vec![find(state, &request.name)?] };
    let status = |(id, class): &(ClassId, StorageClass)| {
        let mut status = status(cluster, state, now, Some(*id), class);
        // The objects in other cells are added from their latest reports, which may be old: that suffices for display.
        let cells = state
            .cell_map()
            .cells
            .keys()
            .filter_map(|cell| groups.reports().latest(*cell)?.dependencies.as_ref());
        let counts = cells.filter_map(|cell| cell.class_objects.get(id).copied());
        status.objects = status.objects.map(|own| counts.fold(own, u64::saturating_add));
        status
    };
    respond(&pb::ListClassesReply { classes: classes.iter().map(status).collect() })
}

/// Creates or changes a class.
fn put(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    request: &pb::PutClassRequest,
) -> Result<Action, CallError> {
    let state = group.state();
    let class = StorageClass::try_from(&request.class.clone().unwrap_or_default())?;
    if class.trash_retention_s > 0 {
        require_version(state, FormatVersion::ADMINISTRATION, "classes that keep deleted files")?;
    }
    must_survive_regions(state, &class)?;
    // `request.change` names the class to change, and is empty if a class is to be created.
    let changed = if request.change.is_empty() { None } else { Some(find(state, &request.change)?.0) };
    if let Some((id, _)) = state.goals().class_named(&class.name)
        && changed != Some(id)
    {
        return rejected(format!(
            "there is a class {} already: change it with `mooseng class change {0} --keep GOAL`",
            class.name
        ));
    }
    if changed.is_some_and(|id| id.raw() == 0) && class.name.as_str() != request.change {
        return rejected(format!("class {} keeps its name: it is the default class", request.change));
    }
    must_differ_beyond_case(state, changed, &class)?;
    if !request.force && !request.dry_run {
        must_be_fulfilled(cluster, now, &class)?;
    }
    if request.dry_run {
        let status = status(cluster, state, now, changed, &class);
        return respond(&pb::PutClassReply { class: Some(status) });
    }
    let class = Box::new(class);
    let command = match changed {
        Some(id) => ClassCommand::Change { id, class },
        None => ClassCommand::Create { class },
    };
    propose(group, command, Context::PutClass)
}

/// Creates or changes several classes in one command.
fn import(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    request: &pb::ImportClassesRequest,
) -> Result<Action, CallError> {
    let state = group.state();
    require_version(state, FormatVersion::OPERATIONS, "imports of classes")?;
    at_most(request.classes.len(), CLASSES_MAX, "classes")?;
    let mut classes: Vec<StorageClass> = Vec::new();
    for class in &request.classes {
        let class = StorageClass::try_from(class)?;
        let known = state.goals().class_named(&class.name);
        if known.is_none() && classes.iter().any(|other| is_spelt_like(&other.name, class.name.as_str())) {
            return rejected(format!("class {} is defined twice", class.name));
        }
        must_differ_beyond_case(state, known.map(|(id, _)| id), &class)?;
        must_survive_regions(state, &class)?;
        if !request.force {
            must_be_fulfilled(cluster, now, &class)?;
        }
        classes.push(class);
    }
    propose(group, ClassCommand::Import { classes, replace: request.replace }, Context::Empty)
}

fn is_spelt_like(name: &ClassName, text: &str) -> bool {
    name.as_str().eq_ignore_ascii_case(text)
}

/// Refuses a new name that differs from another only in letter case. `changed` is the class that gets the name.
fn must_differ_beyond_case(
    state: &MetaState,
    changed: Option<ClassId>,
    class: &StorageClass,
) -> Result<(), CallError> {
    if state.goals().class_named(&class.name).is_some() {
        return Ok(());
    }
    let mut others = state.goals().classes().into_iter().filter(|(id, _)| Some(*id) != changed);
    match others.find(|(_, other)| is_spelt_like(&other.name, class.name.as_str())) {
        Some((_, other)) => {
            let message = format!(
                "{} differs from the class {} only in case: choose another name",
                class.name, other.name
            );
            Err(CallError::Rejected { message })
        }
        None => Ok(()),
    }
}

fn must_be_fulfilled(cluster: &Cluster, now: Duration, class: &StorageClass) -> Result<(), CallError> {
    let mut fits = states(class).map(|content| (content, fit(cluster, now, class, content)));
    let Some((content, fit)) = fits.find(|(_, fit)| !fit.is_met()) else { return Ok(()) };
    let message = format!(
        "class {} cannot be fulfilled: {content} ({}): {}; --force accepts it anyway",
        class.name,
        class.goal(content),
        fit.warnings.join("; ")
    );
    Err(CallError::Rejected { message })
}

/// Refuses a class that names an unknown region, or whose chunks could not survive the loss of a region.
fn must_survive_regions(state: &MetaState, class: &StorageClass) -> Result<(), CallError> {
    states(class).try_for_each(|content| {
        let goal = class.goal(content);
        check_goal(goal, state.regions()).map_err(|reason| CallError::Rejected {
            message: format!("class {} does not suit the regions: {content} ({goal}): {reason}", class.name),
        })
    })
}

/// Builds the reply with the current state of the class.
pub(crate) fn put_reply(
    cluster: &Cluster,
    group: &Group,
    now: Duration,
    id: ClassId,
) -> Result<pb::PutClassReply, CallError> {
    let class = group.state().goals().class(id).ok_or(mooseng_types::FsError::NotFound)?;
    Ok(pb::PutClassReply { class: Some(status(cluster, group.state(), now, Some(id), &class)) })
}

fn remove(
    view: Overview<'_>,
    groups: &Groups,
    now: Duration,
    request: &pb::RemoveClassRequest,
) -> Result<Action, CallError> {
    let group = groups.root();
    let (id, class) = find(group.state(), &request.name)?;
    let in_cells = |own: u64| {
        let others = view.inheritance.objects_in_cells(groups, id, now);
        others
            .map(|others| others.saturating_add(own))
            .map_err(|unknown| unknown.error(&format!("whether class {} is in use", class.name)))
    };
    // `objects_of` gives `None` for the default class, whose objects are not counted.
    match group.state().goals().objects_of(id).map(in_cells).transpose()? {
        None => rejected(format!("class {} stays: it is the default class", class.name)),
        Some(objects) if objects > 0 => rejected(format!(
            "{objects} objects have class {}: give them another with `mooseng file class --set CLASS -r DIR` first, and remove the snapshots that have them",
            class.name
        )),
        Some(_) if request.dry_run => respond(&pb::RemoveClassReply {}),
        Some(_) => propose(group, ClassCommand::Remove { id }, Context::Empty),
    }
}

/// Assigns a class to objects.
fn set(group: &Group, request: pb::SetClassRequest) -> Result<Action, CallError> {
    at_most(request.inodes.len(), SET_CLASS_MAX, "inodes")?;
    let state = group.state();
    let (id, class) = match find(state, &request.name) {
        Ok(found) => found,
        Err(unknown) => {
            // The name may be that of a derived class, which spells out its definition: `3` keeps three copies, and
            // `gold.trash-24h` is `gold` with another retention. That definition may equal an existing class.
            let class = derived::define(&request.name, |base| Some(state.goals().class_named(base)?.1))
                .ok_or(unknown)?;
            let Some(existing) = state.goals().class_named(&class.name) else {
                return derive(group, class, &request);
            };
            existing
        }
    };
    // Only the root cell spans regions. Other cells confine the goals to their own region.
    if group.cell() == mooseng_types::CellId::ROOT {
        must_survive_regions(group.state(), &class)?;
    }
    let inodes: Vec<InodeId> = request.inodes.into_iter().map(InodeId::from_raw).collect();
    if let Some(other) = inodes.iter().find(|inode| inode.cell() != group.cell()) {
        return rejected(format!("{other} is in {}: select that cell with --cell", other.cell()));
    }
    if request.dry_run {
        let differs =
            |inode: &&InodeId| group.state().goals().class_of(**inode).is_ok_and(|class| class != id);
        let changed = inodes.iter().filter(differs).count();
        return respond(&pb::SetClassReply { changed: u32::try_from(changed).unwrap_or(u32::MAX) });
    }
    propose(group, ClassCommand::Set { id, inodes }, Context::SetClass)
}

/// Creates a derived class at its first use. The caller then repeats its request.
fn derive(group: &Group, class: StorageClass, request: &pb::SetClassRequest) -> Result<Action, CallError> {
    let state = group.state();
    let name = &class.name;
    require_version(state, FormatVersion::RESILIENCE, "derived classes")?;
    if group.cell() != mooseng_types::CellId::ROOT {
        return rejected(format!(
            "{} has no class {name} yet: first give it to an object in the root cell",
            group.cell()
        ));
    }
    if state.goals().classes().len() >= derived::CLASSES_MAX {
        return rejected(format!(
            "there are too many classes to add {name}: remove unused ones with `mooseng class remove CLASS`"
        ));
    }
    must_differ_beyond_case(state, None, &class)?;
    must_survive_regions(state, &class)?;
    if request.dry_run {
        return respond(&pb::SetClassReply { changed: count(request.inodes.len()) });
    }
    propose(group, ClassCommand::Import { classes: vec![class], replace: false }, Context::DerivedClass)
}

/// Returns the classes of objects and, for the first object, where a new chunk would be placed and why.
fn explain(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    request: &pb::ExplainClassRequest,
) -> Result<Action, CallError> {
    at_most(request.inodes.len(), SET_CLASS_MAX, "inodes")?;
    // `class_for` gives the default class for a missing object, so `class_of` first checks that the object exists.
    let name = |inode: InodeId| {
        let class = state.goals().class_of(inode).ok().and_then(|_| state.goals().class_for(inode));
        match class {
            Some(class) => class.name.to_string(),
            None => String::new(),
        }
    };
    let object = |raw: &u64| pb::ObjectClass { inode: *raw, class: name(InodeId::from_raw(*raw)) };
    let mut reply =
        pb::ExplainClassReply { objects: request.inodes.iter().map(object).collect(), ..Default::default() };
    let first = request.inodes.first().map(|raw| InodeId::from_raw(*raw));
    let first = first.filter(|inode| state.goals().class_of(*inode).is_ok());
    if let Some((inode, class)) = first.and_then(|inode| Some((inode, state.goals().class_for(inode)?))) {
        let choice = place(cluster, state, now, inode, None, &[]);
        reply.goal = class.goal(ClassState::Create).to_string();
        reply.strictness = class.strictness(ClassState::Create).to_string();
        reply.chosen = choice.placed.iter().map(|placed| chosen(cluster, placed)).collect();
        let missing = choice.missing.iter().map(ToString::to_string);
        reply.warnings = missing.chain(choice.crowded.iter().map(ToString::to_string)).collect();
        reply.must_wait = choice.must_wait;
    }
    respond(&reply)
}

fn chosen(cluster: &Cluster, placed: &Placed) -> pb::ChosenServer {
    let mut chosen = pb::ChosenServer {
        copy: count(placed.copy + 1),
        asked: placed.asked.to_string(),
        right: placed.is_right,
        server: placed.server.raw(),
        ..Default::default()
    };
    if let Some(server) = cluster.registry.get(placed.server) {
        chosen.name.clone_from(&server.name);
        chosen.labels = server.place.labels.iter().map(ToString::to_string).collect();
        chosen.region.clone_from(&server.place.region);
        chosen.rack.clone_from(&server.place.rack);
        chosen.host = server.location().host.to_owned();
        chosen.free_bytes = server.free_bytes();
    }
    chosen
}

/// Returns the states for which a class defines its own goal.
fn states(class: &StorageClass) -> impl Iterator<Item = ClassState> {
    ClassState::ALL.into_iter().filter(|state| class.explicit_goal(*state).is_some())
}

fn fit(cluster: &Cluster, now: Duration, class: &StorageClass, state: ClassState) -> Fit {
    Fit::of(class.goal(state), class.strictness, &cluster.registry.candidates(now, &[]))
}

fn status(
    cluster: &Cluster,
    state: &MetaState,
    now: Duration,
    id: Option<ClassId>,
    class: &StorageClass,
) -> pb::ClassStatus {
    let fits = states(class).map(|content| {
        let fit = fit(cluster, now, class, content);
        pb::ClassFit {
            state: content.name().to_owned(),
            goal: class.goal(content).to_string(),
            copies: count(fit.copies),
            placed: count(fit.placed),
            substituted: count(fit.substituted),
            matching: count(fit.matching),
            losses_survived: count(fit.losses_survived()),
            is_met: fit.is_met(),
            warnings: fit.warnings,
        }
    });
    pb::ClassStatus {
        id: id.map_or(0, |id| id.raw().into()),
        class: Some(class.into()),
        objects: id.and_then(|id| state.goals().objects_of(id)),
        fits: fits.collect(),
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn find(state: &MetaState, name: &str) -> Result<(ClassId, StorageClass), CallError> {
    let found = ClassName::parse(name).ok().and_then(|name| state.goals().class_named(&name));
    found.ok_or_else(|| {
        let names: Vec<String> =
            state.goals().classes().iter().map(|(_, class)| class.name.to_string()).collect();
        let hint = match names.iter().find(|other| other.eq_ignore_ascii_case(name)) {
            Some(other) => format!("it is written {other}"),
            None => format!("there are {}", names.join(", ")),
        };
        CallError::Rejected { message: format!("no class is called {name}: {hint}") }
    })
}

fn propose(group: &Group, command: ClassCommand, context: Context) -> Result<Action, CallError> {
    let command = Box::new(Command::from(command));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context })
}
