//! Batches the attributes that programs set on a newly created file (`tar`, `cp -a`) and sends them with its content.
//! Pure.
//!
//! Other clients see a new file as it was created, without its data or these attributes, until it is first closed or
//! synced.

use mooseng_types::{Attributes, SetAttr, SetTime, TimeNs};

/// A file's attribute changes that have not reached the masters.
#[derive(Debug, Default)]
pub(crate) struct DeferredAttrs {
    /// The file was created here and has not been flushed yet.
    is_new: bool,
    waiting: SetAttr,
    /// The changes in flight to the masters.
    sending: Option<SetAttr>,
    /// The time of the last change.
    ctime: TimeNs,
}

impl DeferredAttrs {
    /// Returns the state of a newly created file.
    pub(crate) fn created() -> Self {
        Self { is_new: true, ..Self::default() }
    }

    /// Whether this change may be deferred. `stored` is the masters' state of the file; a change that revokes access
    /// under it must not wait.
    pub(crate) fn may_defer(&self, change: &SetAttr, stored: &Attributes) -> bool {
        self.is_new && change.size.is_none() && !change.reduces_access(stored)
    }

    /// Like `may_defer`, for a closed file whose content is queued. Its owner may also lose write permission, because
    /// other clients wait for the file.
    pub(crate) fn may_defer_while_queued(&self, change: &SetAttr, stored: &Attributes) -> bool {
        self.may_defer(change, &stored.with(|attr| attr.mode = stored.mode & !0o200))
    }

    /// Adds a change. A time of "now" is resolved immediately.
    pub(crate) fn add(&mut self, change: SetAttr, now: TimeNs) {
        let time = |set: SetTime| SetTime::At(at(set, now));
        let change = SetAttr { atime: change.atime.map(time), mtime: change.mtime.map(time), ..change };
        self.waiting = merged(self.waiting, change);
        self.ctime = now;
    }

    /// Records a write, which supersedes a deferred mtime.
    pub(crate) fn written(&mut self) {
        self.waiting.mtime = None;
    }

    /// Marks the file as visible to other clients, at a close or sync.
    pub(crate) fn publish(&mut self) {
        self.is_new = false;
    }

    /// Whether the masters have all changes.
    pub(crate) fn is_sent(&self) -> bool {
        self.sending.is_none() && self.waiting == SetAttr::default()
    }

    /// Whether changes are in flight. Later ones must not overtake them.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending.is_some()
    }

    /// Returns the changes to send, if there are any and none is in flight.
    pub(crate) fn begin(&mut self) -> Option<SetAttr> {
        if self.sending.is_some() || self.waiting == SetAttr::default() {
            return None;
        }
        self.sending = Some(std::mem::take(&mut self.waiting));
        self.sending
    }

    /// Ends a send. Unless it `is_done`, its changes wait again, and later changes override them.
    pub(crate) fn end(&mut self, is_done: bool) {
        let sent = self.sending.take();
        let requeued = if is_done { None } else { sent };
        self.waiting = merged(requeued.unwrap_or_default(), self.waiting);
    }

    /// Applies the pending changes to the masters' attributes, for local programs.
    pub(crate) fn visible(&self, attr: Attributes) -> Attributes {
        if self.is_sent() {
            return attr;
        }
        let change = merged(self.sending.unwrap_or_default(), self.waiting);
        attr.with_change(&change, self.ctime).with(|changed| changed.ctime = attr.ctime.max(self.ctime))
    }
}

fn at(set: SetTime, now: TimeNs) -> TimeNs {
    match set {
        SetTime::Now => now,
        SetTime::At(at) => at,
    }
}

/// Merges two changes; the later one wins.
fn merged(earlier: SetAttr, later: SetAttr) -> SetAttr {
    SetAttr {
        mode: later.mode.or(earlier.mode),
        uid: later.uid.or(earlier.uid),
        gid: later.gid.or(earlier.gid),
        size: later.size.or(earlier.size),
        atime: later.atime.or(earlier.atime),
        mtime: later.mtime.or(earlier.mtime),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, InodeId};

    use super::*;

    fn time(raw: i64) -> TimeNs {
        TimeNs::from_raw(raw)
    }

    fn attr() -> Attributes {
        mooseng_types::Attr {
            inode: InodeId::from_raw(7),
            generation: 1,
            kind: FileKind::File,
            mode: 0o600,
            uid: 0,
            gid: 0,
            nlink: 1,
            rdev: 0,
            size: 0,
            atime: time(1),
            mtime: time(1),
            ctime: time(1),
            btime: time(1),
            content_version: 0,
            bare: false,
        }
        .into()
    }

    #[test]
    fn queued_file_defers_only_the_loss_of_its_owners_write_permission() {
        let file = DeferredAttrs::created();
        let shared = attr().with(|attr| attr.mode = 0o664);
        assert!(file.may_defer_while_queued(&mode(0o444), &attr()) && !file.may_defer(&mode(0o444), &attr()));
        assert!(!file.may_defer_while_queued(&mode(0o044), &attr()));
        assert!(!file.may_defer_while_queued(&mode(0o444), &shared));
    }

    fn mode(mode: u16) -> SetAttr {
        SetAttr { mode: Some(mode), ..SetAttr::default() }
    }

    #[test]
    fn changes_are_visible_locally_and_sent_merged() {
        let mut file = DeferredAttrs::created();
        let owner = SetAttr { uid: Some(5), mtime: Some(SetTime::At(time(3))), ..SetAttr::default() };
        for change in [mode(0o755), owner, mode(0o644)] {
            file.add(change, time(9));
        }
        let visible = file.visible(attr());
        assert_eq!((visible.mode, visible.uid, visible.mtime, visible.ctime), (0o644, 5, time(3), time(9)));
        let sent = file.begin().unwrap();
        assert_eq!(sent, SetAttr { mode: Some(0o644), ..owner });
        file.add(mode(0o400), time(10));
        assert_eq!((file.visible(attr()).uid, file.begin()), (5, None), "one after the other");
        file.end(true);
        assert_eq!(file.begin(), Some(mode(0o400)));
        file.end(true);
        assert!(file.is_sent() && file.visible(attr()) == attr());
    }

    #[test]
    fn requeued_change_precedes_later_ones() {
        let mut file = DeferredAttrs::created();
        file.add(SetAttr { uid: Some(5), ..mode(0o755) }, time(9));
        file.begin();
        file.add(mode(0o644), time(9));
        file.end(false);
        assert_eq!(file.begin(), Some(SetAttr { uid: Some(5), ..mode(0o644) }));
    }

    #[test]
    fn write_supersedes_mtime_and_publish_ends_deferral() {
        let mut file = DeferredAttrs::created();
        file.add(SetAttr { mtime: Some(SetTime::Now), ..mode(0o755) }, time(9));
        file.written();
        assert_eq!(file.visible(attr()).mtime, time(1));
        assert!(!file.may_defer(&SetAttr { size: Some(0), ..SetAttr::default() }, &attr()));
        file.publish();
        assert!(!file.may_defer(&mode(0o644), &attr()) && file.begin() == Some(mode(0o755)));
        assert!(!DeferredAttrs::default().may_defer(&mode(0o644), &attr()));
    }

    #[test]
    fn change_that_revokes_access_is_not_deferred() {
        let file = DeferredAttrs::created();
        let open_to_group = attr().with(|attr| attr.mode = 0o640);
        let group = SetAttr { gid: Some(5), ..SetAttr::default() };
        let owner = SetAttr { uid: Some(5), ..SetAttr::default() };
        assert!(
            file.may_defer(&mode(0o755), &open_to_group) && !file.may_defer(&mode(0o600), &open_to_group)
        );
        assert!(file.may_defer(&group, &attr()) && !file.may_defer(&group, &open_to_group));
        assert!(
            file.may_defer(&owner, &attr()) && !file.may_defer(&owner, &attr().with(|attr| attr.uid = 7))
        );
    }
}
