"""The JavaScript and MinIO SDKs, and Debian's command-line clients, with their default settings."""

import io
import os
import subprocess

from minio import Minio
from minio.commonconfig import Tags
from minio.deleteobjects import DeleteObject

from common import MIB, MOUNT, URL, new_key, sh

key, address = new_key(), URL.removeprefix("http://")
os.environ.update({name.upper(): value for name, value in key.items()})
subprocess.run(["node", f"{os.environ['JAVASCRIPT']}/s3-sdk.js"], check=True)

access, secret = key.values()
minio, body = Minio(endpoint=address, access_key=access, secret_key=secret, secure=False), os.urandom(11 * MIB)
bucket = {"bucket_name": "minio"}
at, tags = {**bucket, "object_name": "é/\U0001F600 +&"}, Tags.new_object_tags()
tags["a"] = "b"
minio.make_bucket(**bucket)
minio.put_object(**at, data=io.BytesIO(body), length=len(body), tags=tags)
assert minio.get_object(**at).read() == body and minio.get_object_tags(**at) == {"a": "b"}
names = [it.object_name for it in minio.list_objects(**bucket, recursive=True)]
assert names == [at["object_name"]]
assert not list(minio.remove_objects(**bucket, delete_object_list=[DeleteObject(name) for name in names]))
minio.remove_bucket(**bucket)

sh("mkdir -p source/a; head -c 17M /dev/urandom >source/big; echo text >'source/a/é +&'", ".")
SCRIPTS = {
    "s3cmd": f"""s3cmd="/usr/bin/s3cmd --no-ssl --host {address} --host-bucket {address}"; $s3cmd mb s3://$B
        $s3cmd sync source/ s3://$B/; mkdir $B; $s3cmd sync s3://$B/ $B/; $s3cmd rb --recursive s3://$B""",
    "curl": """curl="/usr/bin/curl -fsS --aws-sigv4 aws:amz:default:s3 -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY"
        $curl -X PUT $URL/$B; $curl -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -T source/big $URL/$B/big
        cp -r source $B; $curl -o $B/big $URL/$B/big; rm -r $MOUNT/$B""",
    "aws": """aws="/usr/bin/aws --endpoint-url $URL s3"; $aws mb s3://$B; $aws sync source s3://$B
        $aws sync s3://$B $B; $aws rb --force s3://$B""",
    "rclone": """export RCLONE_S3_ENDPOINT=$URL RCLONE_S3_PROVIDER=Other RCLONE_S3_ENV_AUTH=true
        /usr/bin/rclone sync source :s3:$B; /usr/bin/rclone copy :s3:$B $B; /usr/bin/rclone purge :s3:$B""",
}
for tool, script in SCRIPTS.items():
    if tool in ("aws", "rclone") and not os.path.exists(f"/usr/bin/{tool}"):
        print(f"s3: Debian's {tool} is not installed; the step `clients` has a newer one")
        continue
    sh(f"B=debian-{tool} URL={URL}; {script}; diff -r source $B", ".")
    assert not os.path.exists(f"{MOUNT}/debian-{tool}")
