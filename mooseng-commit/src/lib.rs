//! The commit from which a program is built, for `--version`. Not a stable API.
//!
//! A build script would rebuild its package's library after every commit. A macro rebuilds only the program that uses it.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::{Literal, TokenStream};

/// `git archive` replaces this text by the hash; see `.gitattributes`.
const ARCHIVED: &str = "$Format:%H$";
const DIGITS: usize = 10;

/// Expands to the abbreviated hash of the commit, or to `"unknown"`.
#[doc(hidden)]
#[proc_macro]
pub fn hash(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    // Cargo watches included files. These constants are unused, so they do not reach the binary.
    let include = |path: &String| format!("const _: &[u8] = include_bytes!({});", Literal::string(path));
    let watched: String = head_files(&package).iter().map(include).collect();
    let hash = abbreviate(ARCHIVED).or_else(|| commit(&package));
    let code = format!("{{ {watched} {:?} }}", hash.as_deref().unwrap_or("unknown"));
    code.parse().unwrap_or_else(|error| unreachable!("only literals vary: {error}"))
}

/// Returns the commit that `cargo package` has recorded, or else that of the checkout.
fn commit(package: &Path) -> Option<String> {
    match std::fs::read_to_string(package.join(".cargo_vcs_info.json")) {
        Ok(json) => {
            // The file contains `"sha1": "HASH"`.
            let (_, after_key) = json.split_once("\"sha1\"")?;
            abbreviate(after_key.split('"').nth(1)?)
        }
        Err(_) => abbreviate(&git(package, &["rev-parse", "HEAD"])?),
    }
}

/// Returns the first digits of a hash; `None` for other text, such as `ARCHIVED` outside an archive.
fn abbreviate(hash: &str) -> Option<String> {
    hash.get(..DIGITS).filter(|start| start.bytes().all(|byte| byte.is_ascii_hexdigit())).map(str::to_owned)
}

/// Returns the files of which one changes when `HEAD` moves.
fn head_files(package: &Path) -> Vec<String> {
    let branch = git(package, &["symbolic-ref", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(package, &["rev-parse", "--git-path", name]));
    paths.filter(|path| Path::new(path).is_file()).collect()
}

/// Asks only the workspace's own repository: unpacked sources may lie within an unrelated one.
fn git(package: &Path, args: &[&str]) -> Option<String> {
    let repository = package.parent()?.join(".git");
    let output = Command::new("git").arg("--git-dir").arg(repository).args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn commit_is_that_of_own_checkout_or_package_needs_git() {
        // A development dependency would be built again, with other features, for this crate alone.
        let unique = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        let root = std::env::temp_dir().join(format!("mooseng-commit-{unique}"));
        fs::create_dir(&root).unwrap();
        let package = root.join("a");
        let unpacked = root.join("unpacked/a");
        let run =
            |line: &str| git(&package, &line.split(' ').collect::<Vec<_>>()).expect("this test needs git");
        assert_eq!(commit(&package), None);
        run("init");
        let [first, second] = [(); 2].map(|()| {
            run("-c user.name=a -c user.email=a@b commit --allow-empty --no-gpg-sign -m a");
            let watched: Vec<_> = head_files(&package).iter().map(|file| fs::read(file).unwrap()).collect();
            (commit(&package).unwrap(), watched)
        });
        assert!(first.0 != second.0 && first.1 != second.1);

        fs::create_dir_all(&unpacked).unwrap();
        assert_eq!((commit(&unpacked), head_files(&unpacked)), (None, Vec::new()));
        fs::write(unpacked.join(".cargo_vcs_info.json"), r#"{"git": {"sha1": "0123456789abcdef"}}"#).unwrap();
        assert_eq!(commit(&unpacked).as_deref(), Some("0123456789"));
        fs::remove_dir_all(root).unwrap();
    }
}
