//! The contents of the tabs, which all viewers share, and the decision when to fetch one again; pure.

use std::collections::{BTreeMap, HashMap};
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::tabs::Tab;

/// The shortest time for which a content is served.
const CURRENT_MIN: Duration = Duration::from_secs(10);
/// A content is also served this many times as long as its fetch took, which limits the load on the masters.
const CURRENT_FACTOR: u32 = 10;
/// The longest time for which a content is served. A fetch that was slow because of a frozen node must not hide that
/// node's recovery for long.
const CURRENT_MAX: Duration = Duration::from_secs(120);
/// The most contents. Each directory has its own.
const CONTENTS_MAX: usize = 64;

#[derive(Debug, PartialEq)]
pub(super) enum Lookup {
    Current(Arc<Value>),
    /// The caller fetches the content, and stores it.
    Fetch,
    /// This tab is being fetched, perhaps for another directory.
    Wait,
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    /// With the time at which each expires.
    contents: BTreeMap<Tab, (Duration, Arc<Value>)>,
    /// When each running fetch began. The key ignores the directory, so each kind of tab has one fetch at a time.
    fetches: HashMap<Discriminant<Tab>, Duration>,
}

impl Cache {
    /// Returns the content, or what the caller should do. `Lookup::Fetch` also records that a fetch has begun.
    pub(super) fn look_up(&mut self, tab: &Tab, now: Duration) -> Lookup {
        self.contents.retain(|_, (expires, _)| now < *expires);
        if let Some((_, content)) = self.contents.get(tab) {
            return Lookup::Current(Arc::clone(content));
        }
        if self.fetches.contains_key(&discriminant(tab)) {
            return Lookup::Wait;
        }
        self.fetches.insert(discriminant(tab), now);
        Lookup::Fetch
    }

    pub(super) fn store(&mut self, tab: Tab, content: Value, now: Duration) {
        let took = now.saturating_sub(self.fetches.remove(&discriminant(&tab)).unwrap_or(now));
        if self.contents.len() >= CONTENTS_MAX {
            let expires_first =
                self.contents.iter().min_by_key(|(_, (expires, _))| *expires).map(|(tab, _)| tab.clone());
            self.contents.retain(|tab, _| Some(tab) != expires_first.as_ref());
        }
        // A failed fetch has spent its time waiting, not loading the masters, so its duration does not delay the next
        // one.
        let load = if content["error"].is_null() { took } else { Duration::ZERO };
        let expires = now + (load * CURRENT_FACTOR).clamp(CURRENT_MIN, CURRENT_MAX);
        self.contents.insert(tab, (expires, Arc::new(content)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn directory(cookie: u64) -> Tab {
        Tab::Directories { path: b"/".to_vec(), cookie }
    }

    #[test]
    fn viewers_share_a_fetch_and_a_slow_one_is_repeated_later() {
        let mut cache = Cache::default();
        let current = Lookup::Current(Arc::new(Value::Null));
        assert_eq!([0, 1].map(|now| cache.look_up(&Tab::Quotas, at(now))), [Lookup::Fetch, Lookup::Wait]);
        assert_eq!(cache.look_up(&Tab::Events, at(1)), Lookup::Fetch, "a slow tab delays no other");
        cache.store(Tab::Quotas, Value::Null, at(3));
        assert_eq!([32, 33].map(|now| cache.look_up(&Tab::Quotas, at(now))), [current, Lookup::Fetch]);
        cache.store(Tab::Quotas, serde_json::json!({ "error": "no leader" }), at(40));
        assert_eq!(cache.look_up(&Tab::Quotas, at(50)), Lookup::Fetch, "a failure is soon tried again");
    }

    #[test]
    fn directories_are_fetched_one_at_a_time_and_few_are_kept() {
        let mut cache = Cache::default();
        for cookie in 0..1000 {
            let lookups = [cookie, cookie + 1].map(|cookie| cache.look_up(&directory(cookie), at(0)));
            assert_eq!(lookups, [Lookup::Fetch, Lookup::Wait]);
            cache.store(directory(cookie), Value::Null, at(0));
            assert!(matches!(cache.look_up(&directory(cookie), at(0)), Lookup::Current(_)));
        }
        assert_eq!(cache.contents.len(), CONTENTS_MAX);
    }
}
