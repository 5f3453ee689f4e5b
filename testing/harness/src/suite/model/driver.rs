//! Runs the model on a thread of its own, and watches it from the thread that owns the cluster.
//!
//! The model has its own descriptors and starts no program, because starting one would flush its open files.

use std::collections::BTreeSet;
use std::fmt;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};

use super::run::{Run, Setup};
use super::swarm::Element;
use crate::shell::{self, Finished};
use crate::suite::differential::{Library, unshare_working_directory};
use crate::suite::script::Script;
use crate::suite::syscall::spawn_with_own_descriptors;
use crate::{emulation, wait};

/// A step that takes longer hangs. Most faults last until their steps have ended, so none can wait them out.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(90);
const SHOWN_STEPS: usize = 25;

type Job = Box<dyn FnOnce(&mut Run<'_>) -> Result<()> + Send>;

/// What the model tells its watcher.
pub(super) enum Message {
    Step(String),
    Exercised(Element),
    /// A violation after which the run can go on.
    Finding(String),
    Program(Box<Command>, SyncSender<Finished>),
    Done(Result<()>),
}

/// What has happened in a run.
#[derive(Default)]
pub(super) struct Record {
    pub(super) history: Vec<String>,
    pub(super) exercised: BTreeSet<Element>,
    /// The first of each kind, with its history.
    pub(super) findings: Vec<String>,
    started: Option<Instant>,
}

impl Record {
    pub(super) fn note_step(&mut self, step: &str) {
        let time = self.started.get_or_insert_with(Instant::now).elapsed();
        self.history.push(format!("{:7.2} {step}", time.as_secs_f64()));
    }

    /// The text up to the first colon is the kind. If it names an object, the history omits the steps on others.
    pub(super) fn note_finding(&mut self, text: &str) {
        let kind = format!("  FINDING {}:", text.split(':').next().unwrap_or_default());
        if !self.findings.iter().any(|known| known.starts_with(&kind)) {
            let object = text.split([' ', ':', ',']).find(|word| word.starts_with('#'));
            let concerns = |step: &&String| {
                !step.contains('#')
                    || object.is_none_or(|object| step.split([' ', ',']).any(|word| word == object))
            };
            let mut steps: Vec<&str> =
                self.history.iter().rev().filter(concerns).take(SHOWN_STEPS).map(|it| &it[..]).collect();
            steps.reverse();
            self.findings.push(format!("  FINDING {text}\n    {}", steps.join("\n    ")));
        }
        self.note_step(&format!("FINDING {text}"));
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} calls, {} findings", self.history.len(), self.findings.len())
    }
}

/// The watcher's side. A model that hangs is left behind, and ends with its mounts.
pub(super) struct Driver<'a> {
    jobs: SyncSender<Job>,
    messages: Receiver<Message>,
    pub(super) record: &'a mut Record,
}

impl<'a> Driver<'a> {
    pub(super) fn start(setup: Setup, script: Option<Script>, record: &'a mut Record) -> Result<Self> {
        let ((jobs, queue), (watcher, messages)) = (sync_channel::<Job>(1), sync_channel(64));
        spawn_with_own_descriptors(move || {
            let has_umask =
                unshare_working_directory().map(|()| rustix::process::umask(rustix::fs::Mode::empty()));
            let library = script.as_ref().map(Library::new);
            let mut run = Run::new(setup, script.as_ref().zip(library.as_ref()), watcher.clone());
            for job in queue {
                watcher.send(Message::Done(has_umask.map_err(Into::into).and_then(|_| job(&mut run)))).ok();
            }
        });
        let mut driver = Self { jobs, messages, record };
        driver.perform(|run| run.prepare()).map(|()| driver)
    }

    /// Has the model do something, and serves it meanwhile.
    pub(super) fn perform(
        &mut self,
        job: impl FnOnce(&mut Run<'_>) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        self.jobs.send(Box::new(job)).map_err(|_| anyhow!("the model has ended"))?;
        let mut heard = Instant::now();
        loop {
            wait::check_interrupt()?;
            match self.messages.recv_timeout(Duration::from_secs(1)) {
                Ok(Message::Step(step)) => self.record.note_step(&step),
                Ok(Message::Exercised(element)) => drop(self.record.exercised.insert(element)),
                Ok(Message::Finding(text)) => self.record.note_finding(&text),
                Ok(Message::Program(mut command, reply)) => {
                    reply.send(shell::finish(&mut command, STEP_LIMIT).context("hang")?).ok();
                }
                Ok(Message::Done(result)) => return result,
                Err(RecvTimeoutError::Timeout) if heard.elapsed() < emulation::stretched(STEP_LIMIT) => {
                    continue;
                }
                Err(RecvTimeoutError::Timeout) => {
                    bail!("hang: {}", self.record.history.last().map_or("", |it| it))
                }
                Err(RecvTimeoutError::Disconnected) => bail!("the model has panicked"),
            }
            heard = Instant::now();
        }
    }

    /// Like [`perform`](Self::perform), for a job with a result.
    pub(super) fn ask<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&mut Run<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, answer) = sync_channel(1);
        self.perform(move |run| sender.send(job(run)?).map_err(|_| anyhow!("the run has ended")))?;
        Ok(answer.recv()?)
    }

    pub(super) fn steps(&mut self, count: usize) -> Result<()> {
        self.perform(move |run| (0..count).try_for_each(|_| run.step()))
    }
}
