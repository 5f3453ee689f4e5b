//! Types the commands that errors suggest, and checks that they remove the error.

use std::fs;

use crate::cluster::until;
use crate::host::Host;

/// Returns the commands that a message has in backticks.
fn suggested(message: &str) -> Vec<&str> {
    message.split('`').filter(|part| part.starts_with("mooseng ")).collect()
}

#[test]
fn master_restores_its_admin_key_as_it_is_told() {
    let master = Host::master();
    let key = master.path("etc/mooseng/admin.key");
    for command in ["cluster token", "cert list", "backup create", "network check --servers --quick"] {
        fs::remove_file(&key).unwrap();
        let message = master.fail(&format!("mooseng {command}"));
        let [remedy] = suggested(&message)[..] else { panic!("{command}: {message}") };
        master.run(remedy);
        master.run("mooseng cert list");
    }
    fs::write(&key, "damaged").unwrap();
    let message = master.fail("mooseng cert list");
    let [remedy] = suggested(&message)[..] else { panic!("{message}") };
    master.run(remedy);
    master.run("mooseng cert list");

    // A machine without the cluster key cannot derive it.
    let message = master.join_client().fail("mooseng cert list");
    assert!(message.contains("run this command on a master") && suggested(&message).is_empty(), "{message}");
}

/// Writes a client's certificate that expires at once, and returns the error of `command` on `client` after that.
fn expire(master: &Host, client: &Host, file: &str, command: &str) -> String {
    let file = client.path(file);
    master.run(&format!(
        "mooseng cert issue brief --role client --lifetime 1s --force --output {}",
        file.display()
    ));
    until("the certificate to expire", || {
        let state = client.run(&format!("mooseng cert show {}", file.display()));
        state.contains("expired").then_some(())
    });
    client.fail(command)
}

#[test]
fn expired_client_renews_as_it_is_told() {
    let master = Host::master();
    let client = master.join_client();
    // The commands and the client library each check the certificate.
    client.run("mkdir empty");
    let import = "mooseng import empty /empty --posix-only --config etc/mooseng/mount.toml";
    for command in ["mooseng cluster status", import] {
        let message = expire(&master, &client, "etc/mooseng/client.pem", command);
        let [get_token, renew] = suggested(&message)[..] else { panic!("{command}: {message}") };
        let token = master.run(get_token);
        client.run(&renew.replace("TOKEN", token.trim()));
        client.run(command);
    }
}

#[test]
fn replacing_an_exports_certificate_without_the_export_is_noted() {
    let master = Host::master();
    master.run("mooseng export create all / --output own.pem");
    let notes = |options: &str| {
        master.run(&format!("mooseng cert issue own --role client --output own.pem --force {options} 2>&1"))
    };
    assert!(!notes("--export all").contains("whole file system"));
    assert!(notes("").contains("whole file system"));
}

#[test]
fn expired_issued_certificate_is_replaced_as_its_holder_is_told() {
    let master = Host::master();
    let holder = Host::new();
    let command = format!("mooseng cluster status --master {} --cert-file own.pem", master.address());
    let message = expire(&master, &holder, "own.pem", &command);
    let [issue] = suggested(&message)[..] else { panic!("{message}") };
    master.run(&issue.replace("FILE", holder.path("own.pem").to_str().unwrap()));
    holder.run(&command);
}
