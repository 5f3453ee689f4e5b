//! The commands that `up` suggests once the cluster runs.

use std::path::{Path, PathBuf};

use crate::layout::{self, Layout, Mount};
use crate::local_cluster::{self, Search};
use crate::output::{self, shell_word};

/// Prints the commands. `s3` is the URL of the gateway.
pub(super) fn print(data: &Path, layout: &Layout, mounts: &[Mount], s3: Option<&str>) {
    // Use this executable's path, since it may not be in `PATH`.
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("mooseng"));
    let mut mooseng = shell_word(&program);
    if local_cluster::search(&[]) == Search::Found(data.to_owned()) {
        output::line("try, in this directory:");
    } else {
        output::line("try:");
        mooseng += &format!(" --data {}", shell_word(data));
    }
    let mut commands = first_steps(&mooseng, data, layout, mounts);
    if let Some(url) = s3 {
        commands
            .push(format!("export $({mooseng} s3 key create --export / --user $(id -u) --group $(id -g))"));
        commands.push(format!("aws --endpoint-url {url} s3 mb s3://first-bucket"));
    }
    for command in commands {
        output::line(&format!("  {command}"));
    }
}

fn first_steps(mooseng: &str, data: &Path, layout: &Layout, mounts: &[Mount]) -> Vec<String> {
    let points: Vec<String> = mounts.iter().map(|mount| shell_word(&mount.point)).collect();
    if let [first, second, ..] = &points[..]
        && let Some(regions) = &layout.regions
    {
        return vec![
            format!("cp /bin/sh {first}/ && sync {first}/sh"),
            format!("{mooseng} link cut {} --kill", regions.name(1)),
            format!("cmp /bin/sh {second}/sh   # the other regions have it"),
            format!("{mooseng} region status"),
            format!("{mooseng} link restore"),
            format!("{mooseng} cell list"),
        ];
    }
    let mut commands: Vec<String> =
        points.iter().map(|point| format!("cp /bin/sh {point}/ && ls -l {point}")).collect();
    commands.push(format!("{mooseng} status"));
    if layout.masters.len() > 1 {
        let pid_file = shell_word(&layout::pid_path(data, "master-1"));
        commands.push(format!("kill -9 $(cat {pid_file})   # the file system stays available"));
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::LayoutOptions;

    fn steps(masters: u64) -> Vec<String> {
        let data = tempfile::tempdir().unwrap();
        let options = LayoutOptions { masters: Some(masters), ..LayoutOptions::default() };
        let layout = Layout::load_or_create(data.path(), &options).unwrap();
        first_steps("mooseng", Path::new("/my data"), &layout, &layout.mounts(Path::new("/bob's")))
    }

    #[test]
    fn paths_are_quoted_and_the_only_master_is_spared() {
        assert_eq!(steps(1), [r"cp /bin/sh '/bob'\''s'/ && ls -l '/bob'\''s'", "mooseng status"]);
        assert!(steps(3)[2].starts_with("kill -9 $(cat '/my data/run/master-1.pid')"));
    }
}
