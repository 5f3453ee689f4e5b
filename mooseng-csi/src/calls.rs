//! Runs the blocking work of calls: one at a time for each object, and a bounded number in all.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::{Response, Status};

/// The most calls in progress, including those whose callers have given up.
const CALLS_MAX: usize = 256;

pub(crate) type Reply<T> = Result<Response<T>, Status>;

/// The objects that calls are working on.
#[derive(Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<BTreeSet<String>>>);

struct Running {
    all: Arc<Mutex<BTreeSet<String>>>,
    object: String,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.all.lock().remove(&self.object);
    }
}

impl Calls {
    /// Runs `work` to its end, even if the caller stops waiting. Until then, a call for the same object is `ABORTED`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        object: String,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Reply<T> {
        let running = self.begin(object)?;
        let logged = move || {
            // This moves the whole guard into the closure, so that the object stays marked until the work ends.
            let running = running;
            work().inspect_err(|error| {
                tracing::warn!(object = running.object, code = ?error.code(), cause = error.message(), "a call has failed");
            })
        };
        let ended = tokio::task::spawn_blocking(logged).await;
        ended.map_err(|error| Status::unavailable(error.to_string()))?.map(Response::new)
    }

    fn begin(&self, object: String) -> Result<Running, Status> {
        let mut all = self.0.lock();
        if all.contains(&object) {
            return Err(Status::aborted(format!("an earlier call for {object} is still in progress")));
        }
        if all.len() >= CALLS_MAX {
            return Err(Status::unavailable(format!("{CALLS_MAX} calls are in progress")));
        }
        all.insert(object.clone());
        Ok(Running { all: Arc::clone(&self.0), object })
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn calls_are_exclusive_and_bounded() {
        let calls = Calls::default();
        let code = |object: &str| calls.begin(object.into()).err().map(|error| error.code());
        let running: Vec<_> = (0..CALLS_MAX).map(|number| calls.begin(number.to_string()).unwrap()).collect();
        assert_eq!([code("0"), code("other")], [Some(Code::Aborted), Some(Code::Unavailable)]);
        drop(running);
        assert_eq!(code("0"), None);
    }
}
