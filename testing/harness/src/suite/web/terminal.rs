//! `mooseng top` on a pseudo-terminal of 80 by 24. A private tmux server is the terminal emulator.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::LIMIT;
use crate::cluster::Cluster;
use crate::suite::Context;
use crate::{shell, wait};

/// Records the terminal's settings around the command, and its pid. The limits end tmux if the suite is killed.
const SCRIPT: &str = r#"cd "$0"; stty -g > before
timeout --foreground 900 sh -c 'echo $$ > pid; exec "$@"' sh "$@"
code=$?; stty -g > after; echo "exit code $code"; sleep 300"#;

pub(super) struct Top {
    directory: PathBuf,
}

impl Top {
    pub(super) fn start(context: &Context, cluster: &Cluster, name: &str) -> Result<Self> {
        let top = Self { directory: context.scratch.join(format!("top-{name}")) };
        fs::create_dir_all(&top.directory)?;
        let command = cluster.mooseng(&["top"]);
        let mut tmux = top.tmux(&["new-session", "-d", "-x", "80", "-y", "24", "sh", "-c", SCRIPT]);
        tmux.arg(std::path::absolute(&top.directory)?).arg(std::path::absolute(command.get_program())?);
        shell::stdout(tmux.args(command.get_args()))?;
        Ok(top)
    }

    fn tmux(&self, words: &[&str]) -> Command {
        let mut command = Command::new("tmux");
        // The socket's path is relative, because its length is limited.
        command.args(["-u", "-f", "/dev/null", "-S", "socket"]).args(words).current_dir(&self.directory);
        command
    }

    /// Waits until the screen has all these parts.
    pub(super) fn shows(&self, what: &str, parts: &[&str]) -> Result<()> {
        let mut screen = String::new();
        let waited = wait::until(LIMIT, &format!("`top` to show {what}: {parts:?}"), || {
            screen = shell::stdout(&mut self.tmux(&["capture-pane", "-p"]))?;
            Ok(parts.iter().all(|part| screen.contains(part)))
        });
        waited.context(screen)?;
        println!("web: top shows {what}");
        Ok(())
    }

    pub(super) fn press(&self, key: &str) -> Result<()> {
        shell::stdout(&mut self.tmux(&["send-keys", key])).map(drop)
    }

    fn pid(&self) -> Result<u32> {
        Ok(fs::read_to_string(self.directory.join("pid"))?.trim().parse()?)
    }

    pub(super) fn terminate(&self) -> Result<()> {
        self.pid().map(|pid| shell::signal(pid, Signal::TERM))
    }

    /// Closes the terminal, as a lost connection does.
    pub(super) fn ends_with_the_terminal(self) -> Result<()> {
        let pid = self.pid()?;
        drop(self);
        let ended = wait::until(LIMIT, "`top` to end with its terminal", || Ok(!shell::is_alive(pid)));
        ended.inspect_err(|_| shell::signal(pid, Signal::KILL))
    }

    /// Waits for `top` to end, and checks the line settings, the screen and the cursor.
    pub(super) fn restores_the_terminal(self) -> Result<()> {
        self.shows("nothing more", &["exit code 0"])?;
        let (before, after) =
            (fs::read(self.directory.join("before"))?, fs::read(self.directory.join("after"))?);
        ensure!(!before.is_empty() && before == after, "`top` changed the terminal's settings");
        let modes =
            shell::stdout(&mut self.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]))?;
        ensure!(modes.trim() == "0 1", "alternate screen and cursor after `top`: {modes}");
        Ok(())
    }
}

impl Drop for Top {
    fn drop(&mut self) {
        shell::clean_up(&mut self.tmux(&["kill-server"]), Duration::from_secs(20));
    }
}
