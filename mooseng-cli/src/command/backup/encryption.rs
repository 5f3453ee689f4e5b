//! Encrypts and decrypts backup files in the format of `age(1)`.

use std::io::{self, BufWriter, Cursor, Read, Write};
use std::path::{Path, PathBuf};

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use anyhow::{Context as _, bail};
use clap::Args;

use crate::command::node::usage;
use crate::output;

const MAGIC: &[u8] = b"age-encryption.org/";
/// The start of age's text form. It is shorter than `MAGIC`, so one read tells both.
const ARMOR: &[u8] = b"-----BEGIN AGE";
const KEY_FILE_MAX: u64 = 64 << 10;
const PUBLIC_KEY: &str = "a public key from age-keygen (age1...)";
const PRIVATE_KEY: &str = "a private key from age-keygen (AGE-SECRET-KEY-...)";

#[derive(Debug, Args)]
pub(super) struct EncryptArgs {
    /// Encrypt the file for this public key of age, or for those in this file; may be repeated
    #[arg(long, value_name = "KEY|FILE", requires = "file")]
    encrypt_to: Vec<String>,
}

#[derive(Clone, Debug, Default, Args)]
pub(super) struct DecryptArgs {
    /// Decrypt the file with the private key of age in this file
    #[arg(long, value_name = "FILE", requires = "file")]
    identity: Option<PathBuf>,
}

impl EncryptArgs {
    /// Returns `None` if no key is given.
    pub(super) fn encryptor(&self) -> anyhow::Result<Option<Encryptor>> {
        let mut recipients = Vec::new();
        for word in &self.encrypt_to {
            match recipient(word.trim()) {
                Some(recipient) => recipients.push(recipient),
                None if Path::new(word).exists() => {
                    recipients.extend(read_keys(Path::new(word), PUBLIC_KEY, recipient)?)
                }
                // The word may be a private key, so the message omits it.
                None => return Err(usage(&format!("--encrypt-to takes {PUBLIC_KEY}, or a file of them"))),
            }
        }
        let keys = recipients.iter().map(Box::as_ref);
        Ok((!recipients.is_empty()).then(|| Encryptor::with_recipients(keys)).transpose()?)
    }
}

impl DecryptArgs {
    /// Returns the plain bytes of a backup, which need not be encrypted.
    pub(super) fn open<'a>(&self, mut input: impl Read + 'a) -> anyhow::Result<Box<dyn Read + 'a>> {
        let mut start = Vec::new();
        input.by_ref().take(MAGIC.len() as u64).read_to_end(&mut start)?;
        if start.starts_with(ARMOR) {
            return Err(usage(
                "it is in the text form of age: pipe the output of `age --decrypt` into this command",
            ));
        }
        let is_encrypted = start == MAGIC;
        let input = Cursor::new(start).chain(input);
        if !is_encrypted {
            return Ok(Box::new(input));
        }
        let path = self
            .identity
            .as_deref()
            .ok_or_else(|| usage("it is encrypted: name the private key with --identity"))?;
        let identities = read_keys(path, PRIVATE_KEY, identity)?;
        let keys = identities.iter().map(Box::as_ref);
        match Decryptor::new(input).and_then(|decryptor| decryptor.decrypt(keys)) {
            Ok(plain) => Ok(Box::new(plain)),
            Err(DecryptError::NoMatchingKeys) => {
                bail!("it is not encrypted for a key in {}", output::path(path))
            }
            Err(DecryptError::Io(error)) => Err(error).context("read the header of its encryption"),
            Err(_) => bail!("the header of its encryption is damaged"),
        }
    }
}

#[expect(deprecated, reason = "the age-keygen of distributions makes only X25519 keys")]
fn recipient(text: &str) -> Option<Box<dyn Recipient>> {
    let text = text.to_ascii_lowercase();
    if let Ok(key) = text.parse::<x25519::Recipient>() {
        return Some(Box::new(key));
    }
    Some(Box::new(text.parse::<pq::Recipient>().ok()?))
}

fn identity(text: &str) -> Option<Box<dyn Identity>> {
    let text = text.to_ascii_uppercase();
    if let Ok(key) = text.parse::<x25519::Identity>() {
        return Some(Box::new(key));
    }
    Some(Box::new(text.parse::<pq::Identity>().ok()?))
}

/// Reads a file with a key on each line, and comments.
fn read_keys<Key>(path: &Path, expected: &str, key: fn(&str) -> Option<Key>) -> anyhow::Result<Vec<Key>> {
    let name = output::path(path);
    let text = mooseng_env::text::read(path, KEY_FILE_MAX).with_context(|| format!("read {name}"))?;
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let parse = |(number, line): (u32, &str)| {
        key(line).ok_or_else(|| usage(&format!("line {number} of {name} is not {expected}")))
    };
    let keys = lines.map(parse).collect::<anyhow::Result<Vec<Key>>>()?;
    if keys.is_empty() { Err(usage(&format!("{name} lacks {expected}"))) } else { Ok(keys) }
}

/// Writes a backup to its file, encrypted or not.
pub(super) enum Output<W: Write> {
    Plain(W),
    Encrypted(Box<StreamWriter<BufWriter<W>>>),
}

impl<W: Write> Output<W> {
    pub(super) fn new(file: W, encryptor: Option<Encryptor>) -> io::Result<Self> {
        Ok(match encryptor {
            // Without the buffer, age would garble an error in writing its header.
            Some(encryptor) => Self::Encrypted(Box::new(encryptor.wrap_output(BufWriter::new(file))?)),
            None => Self::Plain(file),
        })
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(file) => file.write_all(bytes),
            Self::Encrypted(stream) => stream.write_all(bytes),
        }
    }

    pub(super) fn finish(self) -> io::Result<W> {
        match self {
            Self::Plain(file) => Ok(file),
            Self::Encrypted(stream) => Ok(stream.finish()?.into_inner()?),
        }
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    fn encrypt(to: &[String], plain: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut output = Output::new(Vec::new(), EncryptArgs { encrypt_to: to.into() }.encryptor()?)?;
        output.write_all(plain)?;
        Ok(output.finish()?)
    }

    fn decrypt(key_file: &str, sealed: &[u8]) -> anyhow::Result<Vec<u8>> {
        let file = tempfile::NamedTempFile::new()?;
        let mut plain = Vec::new();
        std::fs::write(&file, key_file)?;
        DecryptArgs { identity: Some(file.path().into()) }.open(sealed)?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    #[test]
    fn each_recipient_decrypts_however_the_key_file_was_saved() {
        let [first, second, other] = [(); 3].map(|()| pq::Identity::generate());
        let list = tempfile::NamedTempFile::new().unwrap();
        let plain = vec![7; 200_000];
        std::fs::write(&list, format!("\u{feff}# keys\r\n\r\n {} \r\n", second.to_public())).unwrap();
        let sealed =
            encrypt(&[first.to_public().to_string(), list.path().display().to_string()], &plain).unwrap();
        assert!(!sealed.windows(16).any(|window| window == [7; 16]));
        let text = |identity: &pq::Identity| identity.to_string().expose_secret().to_owned();
        for key_file in
            [text(&first), format!("\u{feff}# created\r\n{}\r\n\r\n", text(&second).to_lowercase())]
        {
            assert_eq!(decrypt(&key_file, &sealed).unwrap(), plain);
        }
        let error = |key_file: &str, sealed: &[u8]| decrypt(key_file, sealed).unwrap_err().to_string();
        assert!(error(&text(&other), &sealed).contains("not encrypted for a key"));
        assert!(error(&first.to_public().to_string(), &sealed).contains("line 1"));
        assert!(decrypt(&text(&first), &sealed[..sealed.len() - 1]).is_err());
        let refusal = encrypt(&[text(&first)], &plain).unwrap_err().to_string();
        assert!(refusal.contains("public key") && !refusal.contains(&text(&first)));
    }

    #[test]
    fn backup_without_keys_stays_plain() {
        assert_eq!(encrypt(&[], b"plain").unwrap(), b"plain");
        assert_eq!(decrypt("", b"plain").unwrap(), b"plain");
    }
}
