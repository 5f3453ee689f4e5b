//! A minimal S3 client, with signatures of version 4.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ring::digest::{SHA256, digest};
use ring::hmac;

use crate::cluster::Cluster;
use crate::shell;
use crate::tree::hex;

const LIMIT: Duration = Duration::from_secs(120);
/// The least size of a part that is not the last.
pub(crate) const PART_BYTES: usize = 5 << 20;
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

/// The gateway of `mooseng up`, and a key for the whole file system.
pub(crate) struct S3 {
    address: String,
    access_key: String,
    secret_key: String,
    days_behind: u32,
    /// The time of all signatures, instead of that of each request.
    time: Option<String>,
}

/// Creates a key for a user, with the command that `up` suggests. Returns the command's output.
pub(crate) fn create_key(cluster: &Cluster, uid: u32) -> Result<String> {
    shell::stdout(&mut cluster.mooseng(&["s3", "key", "create", "--export", "/", "--user", &uid.to_string()]))
}

/// Returns the text of each XML element with this name.
pub(crate) fn elements<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    xml.split('<').filter_map(move |element| element.strip_prefix(name)?.strip_prefix('>'))
}

impl S3 {
    pub(crate) fn for_user(cluster: &Cluster, uid: u32) -> Result<Self> {
        Self::with_key(cluster, &create_key(cluster, uid)?)
    }

    /// Signs for a gateway whose clock is behind.
    pub(crate) fn backdated(self, days_behind: u32) -> Self {
        Self { days_behind, ..self }
    }

    /// Makes requests without starting a program, for the next 15 minutes.
    pub(crate) fn with_present_time(self) -> Result<Self> {
        Ok(Self { time: Some(self.now()?), ..self })
    }

    fn now(&self) -> Result<String> {
        let date = format!("--date={} days ago", self.days_behind);
        shell::stdout(Command::new("date").args(["-u", &date, "+%Y%m%dT%H%M%SZ"]))
    }

    /// `printed` is the output of [`create_key`].
    pub(crate) fn with_key(cluster: &Cluster, printed: &str) -> Result<Self> {
        Self::at(cluster.printed_address("S3 gateway")?, printed)
    }

    /// Like `with_key`, for a gateway of its own.
    pub(crate) fn at(address: String, printed: &str) -> Result<Self> {
        let value = |name: &str| {
            printed.lines().find_map(|line| line.strip_prefix(name)).context("no key was printed")
        };
        Ok(Self {
            address,
            access_key: value("AWS_ACCESS_KEY_ID=")?.into(),
            secret_key: value("AWS_SECRET_ACCESS_KEY=")?.into(),
            days_behind: 0,
            time: None,
        })
    }

    pub(crate) fn get(&self, target: &str) -> Result<Vec<u8>> {
        self.request("GET", target, &[])
    }

    pub(crate) fn put(&self, target: &str, body: &[u8]) -> Result<()> {
        self.request("PUT", target, body).map(drop)
    }

    pub(crate) fn put_multipart(&self, target: &str, body: &[u8]) -> Result<()> {
        let created = String::from_utf8(self.request("POST", &format!("{target}?uploads="), &[])?)?;
        let upload = format!("uploadId={}", elements(&created, "UploadId").next().context("no upload id")?);
        for (number, part) in (1..).zip(body.chunks(PART_BYTES)) {
            self.put(&format!("{target}?partNumber={number}&{upload}"), part)?;
        }
        let listed = String::from_utf8(self.get(&format!("{target}?{upload}"))?)?;
        let part = |(number, etag): (u32, &str)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
        };
        let parts: String = (1..).zip(elements(&listed, "ETag")).map(part).collect();
        let xml = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        self.request("POST", &format!("{target}?{upload}"), xml.as_bytes()).map(drop)
    }

    /// Returns the body of a successful response. `target` must be canonical: escaped, and with a sorted query.
    pub(crate) fn request(&self, method: &str, target: &str, body: &[u8]) -> Result<Vec<u8>> {
        let headers = self.signed_headers(method, target, body)?.replace('\n', "\r\n");
        // A response to HTTP/1.0 is not chunked, and ends with the connection.
        let head = format!("{method} {target} HTTP/1.0\r\n{headers}content-length:{}\r\n\r\n", body.len());
        let mut stream = TcpStream::connect(&self.address).context("connect to the gateway")?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.set_write_timeout(Some(LIMIT))?;
        stream.write_all(&[head.as_bytes(), body].concat())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).with_context(|| format!("{method} {target}"))?;
        ensure!(
            response.starts_with(b"HTTP/1.0 2"),
            "{method} {target}: {}",
            String::from_utf8_lossy(&response)
        );
        let head_end =
            response.windows(4).position(|bytes| bytes == b"\r\n\r\n").context("the headers do not end")?;
        Ok(response.split_off(head_end + 4))
    }

    /// Returns the signed headers and the authorization, each with a newline.
    fn signed_headers(&self, method: &str, target: &str, body: &[u8]) -> Result<String> {
        let time = self.time.clone().map_or_else(|| self.now(), Ok)?;
        let time = time.trim();
        let (day, _) = time.split_once('T').context("`date` printed no time")?;
        let scope = format!("{day}/us-east-1/s3/aws4_request");

        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let body_hash = hex(digest(&SHA256, body).as_ref());
        let headers = format!("host:{}\nx-amz-content-sha256:{body_hash}\nx-amz-date:{time}\n", self.address);
        let canonical = [method, path, query, &headers, SIGNED_HEADERS, &body_hash].join("\n");
        let to_sign =
            ["AWS4-HMAC-SHA256", time, &scope, &hex(digest(&SHA256, canonical.as_bytes()).as_ref())]
                .join("\n");

        let key = scope.split('/').fold(format!("AWS4{}", self.secret_key).into_bytes(), sign);
        Ok(format!(
            "{headers}authorization:AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={}\n",
            self.access_key,
            hex(&sign(key, &to_sign))
        ))
    }
}

fn sign(key: Vec<u8>, text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
}
