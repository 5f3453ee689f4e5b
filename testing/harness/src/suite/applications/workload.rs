//! The table of applications, and the threads that run them as ordinary users on two mounts.
//!
//! An application is a script in `testing/harness/applications` with the functions `prepare`, `step` and `check`, and `serve` if it
//! has a server, which logs to `$LOCAL/server.log`. `HERE` and `THERE` are its directory on the worker's mount and on the
//! other, and `LOCAL` is on a local disk. `step` gets `WORKER` and `STEP`, both from 0.
//! The arguments of `check` are the steps that each worker completed.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use super::LIMIT;
use crate::{shell, wait};

/// The pause between two steps, which bounds the load.
const PAUSE: Duration = Duration::from_millis(400);
/// PostgreSQL needs a user that has a name.
const NOBODY: u32 = 65_534;

struct Application {
    name: &'static str,
    script: &'static str,
    user: u32,
    /// One, or one on each mount.
    workers: usize,
}

static APPLICATIONS: [Application; 5] = [
    Application {
        name: "postgres",
        script: include_str!("../../../applications/postgres.sh"),
        user: NOBODY,
        workers: 1,
    },
    Application {
        name: "sqlite",
        script: include_str!("../../../applications/sqlite.sh"),
        user: 60_001,
        workers: 2,
    },
    Application {
        name: "git",
        script: include_str!("../../../applications/git.sh"),
        user: 60_002,
        workers: 1,
    },
    Application {
        name: "rsync",
        script: include_str!("../../../applications/rsync.sh"),
        user: 60_003,
        workers: 1,
    },
    Application {
        name: "appender",
        script: include_str!("../../../applications/appender.sh"),
        user: 60_004,
        workers: 2,
    },
];

impl Application {
    /// Returns the command that calls a function of the script. It is killed if the thread that starts it ends.
    fn call(&self, function: &str, mounts: [&Path; 2], local: &Path) -> Command {
        let (user, local) = (self.user.to_string(), local.join(self.name));
        let mut command = Command::new("setpriv");
        command.args(["--reuid", &user, "--regid", &user, "--clear-groups", "--pdeathsig", "KILL"]);
        command.args(["bash", "-euo", "pipefail", "-c", &format!(". ./script.sh; {function}")]);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HERE", mounts[0].join(self.name)).env("THERE", mounts[1].join(self.name));
        command.env("LOCAL", &local).env("HOME", &local).current_dir(&local);
        command
    }
}

struct Worker {
    name: &'static str,
    steps: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Worker {
    fn start(
        name: &'static str,
        mut step: Command,
        steps: Arc<AtomicU64>,
        stopping: Arc<AtomicBool>,
    ) -> Self {
        let count = Arc::clone(&steps);
        let thread = std::thread::spawn(move || {
            while !stopping.load(SeqCst) {
                shell::stdout_within(step.env("STEP", count.load(SeqCst).to_string()), LIMIT)?;
                count.fetch_add(1, SeqCst);
                wait::sleep(PAUSE)?;
            }
            Ok(())
        });
        Self { name, steps, thread: Some(thread) }
    }

    fn join(&mut self) -> Result<()> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        let result = thread.join().map_err(|_| anyhow!("a worker panicked"))?;
        result.with_context(|| format!("{}, step {}", self.name, self.steps.load(SeqCst)))
    }
}

/// The running applications.
#[derive(Default)]
pub(in crate::suite) struct Workload {
    local: PathBuf,
    stopping: Arc<AtomicBool>,
    workers: Vec<Worker>,
    servers: Vec<Child>,
}

impl Workload {
    pub(in crate::suite) fn start(mounts: [&Path; 2], local: &Path) -> Result<Self> {
        let mut workload = Self::default();
        local.clone_into(&mut workload.local);
        for application in &APPLICATIONS {
            let Application { name, script, user, .. } = *application;
            for directory in [mounts[0].join(name), local.join(name)] {
                fs::create_dir_all(&directory)?;
                std::os::unix::fs::chown(&directory, Some(user), Some(user))?;
            }
            fs::write(local.join(name).join("script.sh"), script)?;
            shell::stdout_within(&mut application.call("prepare", mounts, local), LIMIT).context(name)?;
        }
        workload.resume(mounts)?;
        Ok(workload)
    }

    /// Starts the servers and workers on these mounts. Each worker continues after its last step.
    pub(in crate::suite) fn resume(&mut self, mounts: [&Path; 2]) -> Result<()> {
        self.stopping.store(false, SeqCst);
        let mut counts = std::mem::take(&mut self.workers).into_iter().map(|worker| worker.steps);
        for application in &APPLICATIONS {
            if application.script.contains("\nserve()") {
                fs::remove_file(self.local.join(application.name).join("server.log")).ok();
                self.servers.push(application.call("serve", mounts, &self.local).process_group(0).spawn()?);
            }
            for number in 0..application.workers {
                let mut step = application.call("step", [mounts[number], mounts[1 - number]], &self.local);
                step.env("WORKER", number.to_string());
                let steps = counts.next().unwrap_or_default();
                self.workers.push(Worker::start(application.name, step, steps, Arc::clone(&self.stopping)));
            }
        }
        Ok(())
    }

    /// Completes the current steps. The servers keep running.
    pub(in crate::suite) fn pause(&mut self) -> Result<()> {
        self.stopping.store(true, SeqCst);
        self.workers.iter_mut().try_for_each(Worker::join)
    }

    /// Ends the servers without a shutdown, so that their next start is a recovery.
    pub(in crate::suite) fn abort_servers(&mut self) -> Result<()> {
        self.servers.drain(..).try_for_each(|mut server| end(&mut server, Signal::QUIT).map(drop))
    }

    /// Waits until every worker has begun and completed another step. Fails if one has met an error.
    pub(in crate::suite) fn wait_for_progress(&mut self) -> Result<()> {
        let goals: Vec<u64> = self.workers.iter().map(|worker| worker.steps.load(SeqCst) + 2).collect();
        self.workers.iter_mut().zip(goals).try_for_each(|(worker, goal)| {
            wait::until(LIMIT, &format!("{} to make progress", worker.name), || {
                if worker.thread.as_ref().is_some_and(JoinHandle::is_finished) {
                    worker.join()?;
                }
                Ok(worker.steps.load(SeqCst) >= goal)
            })
        })
    }

    /// Completes the current steps, and shuts the servers down.
    pub(in crate::suite) fn stop(&mut self) -> Result<()> {
        self.pause()?;
        for server in &mut self.servers {
            ensure!(end(server, Signal::TERM)?.success(), "an application's server has failed");
        }
        Ok(())
    }

    /// Checks the data of the stopped applications through this mount.
    pub(in crate::suite) fn check(&self, mount: &Path) -> Result<()> {
        for application in &APPLICATIONS {
            let workers = self.workers.iter().filter(|worker| worker.name == application.name);
            let steps: Vec<String> = workers.map(|worker| worker.steps.load(SeqCst).to_string()).collect();
            let mut check =
                application.call(&format!("set -x; check {}", steps.join(" ")), [mount; 2], &self.local);
            shell::stdout_within(&mut check, LIMIT).context(application.name)?;
        }
        Ok(())
    }
}

fn end(server: &mut Child, signal: Signal) -> Result<ExitStatus> {
    shell::signal(server.id(), signal);
    wait::until(LIMIT, "an application's server to stop", || Ok(server.try_wait()?.is_some()))?;
    Ok(server.wait()?)
}

impl Drop for Workload {
    /// Waits for nothing, because a program may hang in a mount until the cluster is gone.
    fn drop(&mut self) {
        self.stopping.store(true, SeqCst);
        for server in &mut self.servers {
            server.kill().ok();
        }
    }
}
