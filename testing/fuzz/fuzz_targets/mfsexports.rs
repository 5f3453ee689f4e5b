//! Fuzzes the parser of `mfsexports.cfg`. Accepted paths are normalized, and no message shows a password.
#![no_main]

// `mooseng-cli` has no library.
#[allow(dead_code, reason = "the accounts of this machine are not asked")]
#[path = "../../../mooseng-cli/src/accounts.rs"]
mod accounts;
#[expect(dead_code, reason = "only the importer reads all options")]
#[path = "../../../mooseng-cli/src/command/export/import/parse.rs"]
mod parse;

use libfuzzer_sys::fuzz_target;

const ERRORS_MAX: usize = 20;
const PASSWORD: &str = "xyzzy";

struct Fixed;

impl accounts::Accounts for Fixed {
    fn user(&mut self, user: &str) -> Option<(u32, u32)> {
        (user == "www").then_some((33, 34))
    }

    fn group(&mut self, name: &str) -> Option<u32> {
        (name == "staff").then_some(50)
    }
}

fuzz_target!(|data: &[u8]| {
    let input = String::from_utf8_lossy(data).replace(['z', 'Z'], "y");
    let text = input.replace('$', &format!("password={PASSWORD}"));
    let (lines, remarks) = parse::parse(&text, &mut Fixed).unwrap_or_else(|errors| (Vec::new(), errors));
    for remark in remarks {
        assert!((1..=text.lines().count()).contains(&remark.line));
        assert!(!remark.message.contains(PASSWORD), "{remark:?}");
    }
    for parse::Line { path, addresses, .. } in lines {
        let mut names = path.strip_prefix('/').expect("an absolute path").split('/');
        assert!(path == "/" || names.all(|name| !matches!(name, "" | "." | "..")), "{path}");
        assert!(!path.contains(PASSWORD), "{path}");
        // An export without networks admits every address.
        assert!(addresses.networks().is_none_or(|networks| !networks.is_empty()));
    }
});
