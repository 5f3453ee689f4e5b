//! Adds an S3 gateway to a master's machine, and checks its confinement and the migration of an earlier one.

use anyhow::Result;

use crate::suite::machines::{INSTALL, Machine};

const PREAMBLE: &str = r#"
    serves() {
        url=https://$(sed -n 's/^advertise = "\(.*\)"/\1/p' /etc/mooseng/s3.toml)
        curl -fsS --noproxy '*' -m 30 --cacert /etc/mooseng/s3.crt --aws-sigv4 aws:amz:any:s3 -u "$(cat /run/s3-key)" "$url/"
    }
    as_gateway() { setpriv --reuid mooseng-s3 --regid mooseng-s3 --clear-groups "$@"; }
"#;
/// What the last release has left on a machine.
const AS_RELEASED: &str = "systemctl stop mooseng-s3.service; sed -i /gateway_key_file/d /etc/mooseng/s3.toml
    rm /var/lib/mooseng/s3/gateway.key; chown -R mooseng: /var/lib/mooseng/s3; chmod 750 /var/lib/mooseng";

pub(super) fn check(machine: &Machine) -> Result<()> {
    let serves = || machine.until(&format!("{PREAMBLE} serves"));
    machine.run("mooseng cluster token --role s3 | mooseng join - --role s3 --timeout 1m")?;
    machine.run("mooseng s3 key create --export / --user 0 | cut -d= -f2 | paste -sd: >/run/s3-key")?;
    serves()?;
    machine.expect(
        "ps -u mooseng-s3 -ww -o args=",
        "/usr/bin/mooseng daemon s3 --config /etc/mooseng/s3.toml",
    )?;
    let readable = "as_gateway find /etc/mooseng/*.key /etc/mooseng/*.pem /var/lib/mooseng/* \
                    /proc/$(pgrep -f 'bin/mooseng-master ' | head -n 1)/root/ -maxdepth 0 -readable 2>/dev/null || true";
    machine.expect(&format!("{PREAMBLE} {readable}"), "/var/lib/mooseng/s3")?;

    machine.run(AS_RELEASED)?;
    machine.run(INSTALL)?;
    machine.run("systemctl start mooseng-s3.service")?;
    machine.until(&format!("{PREAMBLE} serves 2>&1 | grep 503"))?;
    machine.run("mooseng config set s3_open_secrets on")?;
    serves()?;
    machine.run("mooseng cluster token --role s3 | mooseng join - --renew --role s3")?;
    machine.run("mooseng config set s3_open_secrets off; systemctl restart mooseng-s3.service")?;
    serves()
}
