"""The same calls through each of several clients. A call raises an exception if its client reports a failure."""

import os
import subprocess
import xml.etree.ElementTree

import minio
import minio.commonconfig
import s3fs
from boto3.s3.transfer import TransferConfig

from common import MIB, client, pip_install, signed

# conda-forge lacks this binding of Rust's object_store.
pip_install("obstore==0.12.1")
import obstore.store  # noqa: E402


class Mover:
    def __init__(self, key, url, bucket):
        self.key, self.url, self.bucket = key, url, bucket
        self.access, self.secret = key.values()

    def run(self, *command):
        environment = {**os.environ, **{name.upper(): value for name, value in self.key.items()},
                       "AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL": self.url}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300)
        if done.returncode != 0:
            raise OSError(done.stderr)
        return done.stdout


class Boto3(Mover):
    def __init__(self, *where):
        super().__init__(*where)
        self.s3 = client(self.key, self.url)

    def keys(self, prefix):
        return [entry["Key"] for entry in self.s3.list_objects_v2(Bucket=self.bucket, Prefix=prefix)["Contents"]]

    def move(self, source, target):
        self.s3.copy_object(Bucket=self.bucket, Key=target, CopySource={"Bucket": self.bucket, "Key": source})
        self.s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": source}]})

    def upload(self, path, target):
        self.s3.upload_file(path, self.bucket, target, Config=TransferConfig(multipart_threshold=1))


class Aws(Mover):
    def move(self, source, target):
        self.run("aws", "s3", "mv", f"s3://{self.bucket}/{source}", f"s3://{self.bucket}/{target}")


class Obstore(Mover):
    def __init__(self, *where):
        super().__init__(*where)
        self.store = obstore.store.S3Store(self.bucket, endpoint=self.url, region="us-east-1",
                                           access_key_id=self.access, secret_access_key=self.secret,
                                           client_options={"allow_http": True, "timeout": "300s"})

    def keys(self, prefix):
        return [entry["path"] for entry in self.store.list(prefix).collect()]

    def move(self, source, target):
        self.store.rename(source, target)

    def upload(self, path, target):
        with open(path, "rb") as file:
            self.store.put(target, file, use_multipart=True)


class S3fs(Mover):
    def __init__(self, *where):
        super().__init__(*where)
        self.fs = s3fs.S3FileSystem(key=self.access, secret=self.secret, endpoint_url=self.url,
                                    client_kwargs={"region_name": "us-east-1"}, use_listings_cache=False)

    def keys(self, prefix):
        return [path.removeprefix(f"{self.bucket}/") for path in self.fs.find(f"{self.bucket}/{prefix}")]

    def move(self, source, target):
        # `mv` would take some keys for patterns.
        self.fs.cp_file(f"{self.bucket}/{source}", f"{self.bucket}/{target}")
        self.fs.rm_file(f"{self.bucket}/{source}")

    def upload(self, path, target):
        with open(path, "rb") as file, self.fs.open(f"{self.bucket}/{target}", "wb", block_size=5 * MIB) as stored:
            stored.write(file.read())


class S5cmd(Mover):
    def s5cmd(self, *arguments):
        return self.run("s5cmd", "--endpoint-url", self.url, *arguments)

    def keys(self, prefix):
        lines = self.s5cmd("ls", "--show-fullpath", f"s3://{self.bucket}/{prefix}*").splitlines()
        return [line.removeprefix(f"s3://{self.bucket}/") for line in lines]

    def move(self, source, target):
        self.s5cmd("mv", "--raw", f"s3://{self.bucket}/{source}", f"s3://{self.bucket}/{target}")

    def upload(self, path, target):
        self.s5cmd("cp", "--part-size", "5", path, f"s3://{self.bucket}/{target}")


class Rclone(Mover):
    def rclone(self, *arguments):
        return self.run("rclone", "--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={self.url}",
                        "--s3-region=us-east-1", "--retries=1", *arguments)

    def keys(self, prefix):
        return [prefix + name for name in self.rclone("lsf", f":s3:{self.bucket}/{prefix}").splitlines()]

    def move(self, source, target):
        self.rclone("moveto", f":s3:{self.bucket}/{source}", f":s3:{self.bucket}/{target}")

    def upload(self, path, target):
        self.rclone("copyto", "--s3-upload-cutoff=0", path, f":s3:{self.bucket}/{target}")


class Minio(Mover):
    def __init__(self, *where):
        super().__init__(*where)
        self.minio = minio.Minio(endpoint=self.url.removeprefix("http://"), access_key=self.access,
                                 secret_key=self.secret, secure=False, region="us-east-1")

    def keys(self, prefix):
        return [entry.object_name for entry in self.minio.list_objects(bucket_name=self.bucket, prefix=prefix)]

    def move(self, source, target):
        copied = minio.commonconfig.CopySource(bucket_name=self.bucket, object_name=source)
        self.minio.copy_object(bucket_name=self.bucket, object_name=target, source=copied)
        self.minio.remove_object(bucket_name=self.bucket, object_name=source)

    def upload(self, path, target):
        self.minio.fput_object(bucket_name=self.bucket, object_name=target, file_path=path, part_size=5 * MIB)


class Script(Mover):
    """Judges a request by its status alone."""

    def request(self, method, target, body=b"", headers={}):
        response = signed(self.key, method, f"{self.url}/{self.bucket}/{target}", body, headers)
        if response.status >= 300:
            raise OSError(response.read())
        return response

    def begin(self, target):
        created = xml.etree.ElementTree.parse(self.request("POST", f"{target}?uploads="))
        return f"{target}?uploadId={created.findtext('{*}UploadId')}"

    def move(self, source, target):
        self.request("PUT", target, headers={"x-amz-copy-source": f"{self.bucket}/{source}"})
        self.request("DELETE", source)

    def copy_part(self, source, target):
        self.request("PUT", f"{self.begin(target)}&partNumber=1",
                     headers={"x-amz-copy-source": f"{self.bucket}/{source}"})

    def upload(self, path, target):
        upload = self.begin(target)
        with open(path, "rb") as file:
            etag = self.request("PUT", f"{upload}&partNumber=1", file.read()).getheader("etag")
        part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
        self.request("POST", upload, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode())
