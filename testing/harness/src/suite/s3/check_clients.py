"""Real clients with default settings, over HTTP, and over a joined gateway's HTTPS while servers die."""

import atexit
import os
from concurrent.futures import ThreadPoolExecutor

from common import MOUNT, PORT, URL, client, mooseng, new_key, sh, until

key, machine = new_key(), os.path.abspath("machine")
token = mooseng("cluster token --role s3")["token"]
atexit.register(sh, "kill $(cat machine/run/mooseng/s3.pid)", ".")
sh(f"MOOSENG_ROOT={machine} $MOOSENG join {token} --role s3 --address 127.0.0.1 --port {PORT + 17}", ".")
certificate = f"{machine}/etc/mooseng/s3.crt"
os.environ.update({name.upper(): value for name, value in key.items()}, RESTIC_PASSWORD="dummy",
                  SSL_CERT_FILE=certificate, RCLONE_S3_PROVIDER="Other", RCLONE_S3_ENV_AUTH="true")
sh("""mkdir -p tree/a/b; head -c 17M /dev/urandom >tree/big; : >'tree/é +&'
    for n in {1..20}; do head -c $((n * 999)) /dev/urandom >tree/a/b/$n; done""", ".")
SCRIPTS = {
    "aws": """aws="aws --ca-bundle $SSL_CERT_FILE --endpoint-url $URL s3"; $aws mb s3://$B; $aws sync tree s3://$B/one
        $aws mv --recursive s3://$B/one s3://$B/two; $aws sync s3://$B/two $B; $aws rb --force s3://$B""",
    "rclone": """export RCLONE_S3_ENDPOINT=$URL; rclone sync tree :s3:$B; rclone check tree :s3:$B
        diff -r tree $MOUNT/$B; rclone copy :s3:$B $B; rclone purge :s3:$B""",
    "restic": """export RESTIC_REPOSITORY=s3:$URL/$B; restic init; restic backup tree; restic check --read-data
        restic restore latest:tree --target $B""",
}


def use(tool, url):
    bucket = f"{tool}-{url.split(':')[0]}"
    if tool in SCRIPTS:
        return sh(f"B={bucket} URL={url}; {SCRIPTS[tool]}; diff -r tree $B", ".")
    s3 = client(key, url, certificate)
    s3.create_bucket(Bucket=bucket)
    s3.upload_file("tree/big", bucket, "big")
    s3.download_file(bucket, "big", bucket)
    sh(f"cmp tree/big {bucket}", ".")


with ThreadPoolExecutor(4) as pool:
    tools = ["boto3", *SCRIPTS]
    list(pool.map(use, tools, [URL] * 4))
    leader = next(it["name"] for it in mooseng("cluster status")["masters"] if it["role"] == "leader")
    runs = [pool.submit(use, tool, f"https://127.0.0.1:{PORT + 17}") for tool in tools]
    until(lambda: os.path.exists(f"{MOUNT}/boto3-https") or runs[0].done())
    sh(f"cd $MOOSENG_DATA/run; kill -9 $(cat {leader}.pid) $(cat chunkserver-1.pid)", ".")
    for run in runs:
        run.result()
