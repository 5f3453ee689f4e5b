//! Key files: the cluster key shared by masters and chunkservers, and the client and administrator keys derived from
//! it.

use std::fmt;
use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use zeroize::{Zeroize as _, Zeroizing};

use crate::config::{self, ConfigError};
use crate::text;

const SIZE: usize = 32;
/// The size limit of a key file: the digits in UTF-16, with room for comments.
const FILE_BYTES_MAX: u64 = 2048;

/// The advice shown for an unusable `key_file`.
pub const REMEDY: &str = "copy the cluster's key from a master, or correct key_file";

/// A 32-byte secret that is never displayed and is zeroed on drop.
#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; SIZE]>);

impl Secret {
    /// Creates a secret from `bytes` and zeroes them.
    #[must_use]
    pub fn take(bytes: &mut [u8; SIZE]) -> Self {
        let secret = Self(Zeroizing::new(*bytes));
        bytes.zeroize();
        secret
    }

    /// Parses 64 hexadecimal digits, ignoring whitespace and comments from `#` to the end of the line.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let lines = text.lines().filter_map(|line| line.split('#').next());
        let mut digits = Zeroizing::new(Vec::with_capacity(text.len()));
        digits.extend(lines.flat_map(str::split_whitespace).flat_map(str::bytes));
        if digits.len() != 2 * SIZE {
            return None;
        }
        let mut bytes = Zeroizing::new([0; SIZE]);
        hex_simd::decode(&digits, hex_simd::Out::from_slice(bytes.as_mut_slice())).ok()?;
        Some(Self(bytes))
    }

    /// Reads a configured key file. `remedy` is the advice shown if the file is unusable. A file that every user can read
    /// draws a warning.
    pub fn load(path: &Path, remedy: &str) -> Result<Self, ConfigError> {
        let secret = Self::read(path, remedy)?;
        warn_once_if_exposed(path);
        Ok(secret)
    }

    fn read(path: &Path, remedy: &str) -> Result<Self, ConfigError> {
        let text = text::read(path, FILE_BYTES_MAX).map(Zeroizing::new);
        let secret = text.map_err(|error| ConfigError::new(error.to_string(), remedy)).and_then(|text| {
            Self::parse(&text).ok_or_else(|| ConfigError::new("not 64 hexadecimal digits", remedy))
        });
        secret.map_err(|error| error.in_file(path))
    }

    /// Writes 64 hexadecimal digits to a file that only its owner can read, replacing any existing file.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let digits = Zeroizing::new(hex_simd::encode_to_string(self.bytes(), hex_simd::AsciiCase::Lower));
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        // An existing file would otherwise keep its mode.
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all(digits.as_bytes())?;
        // A pipe or a terminal cannot be synced.
        if file.metadata()?.is_file() { file.sync_all() } else { Ok(()) }
    }

    /// Whether [`Secret::save`] would destroy data: `path` is a non-empty file that does not hold this secret.
    pub fn would_overwrite(&self, path: &Path) -> io::Result<bool> {
        match std::fs::metadata(path) {
            Ok(found) if found.is_file() && found.len() > 0 => {
                let has_this_secret = Self::read(path, "").is_ok_and(|other| other.bytes() == self.bytes());
                Ok(!has_this_secret)
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(false),
        }
    }

    /// Returns the secret bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8; SIZE] {
        &self.0
    }
}

/// Returns the warning for a file that every user can read. A group may read it, since that is how a key of root's is
/// shared with a daemon.
fn exposure(path: &Path) -> Option<String> {
    let found = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    let mode = found.permissions().mode() & 0o777;
    let path = path.display();
    (mode & 0o004 != 0).then(|| {
        format!("other users can read the key file {path} (mode {mode:04o}): run `chmod 600 {path}`")
    })
}

/// Warns about an exposed key file, but not twice in a row, because a command may load its key for every request.
fn warn_once_if_exposed(path: &Path) {
    static LAST: Mutex<Option<PathBuf>> = Mutex::new(None);
    let Some(warning) = exposure(path) else { return };
    let last = LAST.lock().replace(path.to_owned());
    if last.as_deref() != Some(path) {
        config::warn(&warning);
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_64_hex_digits() {
        let bytes = |text: &str| Secret::parse(text).map(|secret| *secret.bytes());
        let counted: [u8; SIZE] = std::array::from_fn(|at| at as u8 * 7);
        let digits = hex_simd::encode_to_string(counted, hex_simd::AsciiCase::Lower);
        assert_eq!(bytes(&digits), Some(counted));
        assert_eq!(bytes(&format!(" {}\n", digits.to_uppercase())), Some(counted));
        for wrong in
            ["", "0f", &digits[1..], &"0f".repeat(33), &"0g".repeat(32), &"+f".repeat(32), &"é".repeat(32)]
        {
            assert_eq!(bytes(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn debug_output_hides_secret() {
        assert_eq!(format!("{:?}", Secret::take(&mut [7; SIZE])), "Secret(..)");
        let mut bytes = [7; SIZE];
        let secret = Secret::take(&mut bytes);
        assert_eq!((bytes, secret.bytes()), ([0; SIZE], &[7; SIZE]));
    }

    #[test]
    fn key_file_error_names_path_and_hides_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let message = || Secret::load(&path, REMEDY).unwrap_err().to_string();
        assert!(message().starts_with(&format!("{}: No such file", path.display())), "{}", message());
        for wrong in ["", "abcd", &"5x".repeat(32)] {
            std::fs::write(&path, wrong).unwrap();
            let expected = format!("{}: not 64 hexadecimal digits: {REMEDY}", path.display());
            assert_eq!(message(), expected);
        }
        std::fs::write(&path, format!("{}\n", "5a".repeat(32))).unwrap();
        assert_eq!(Secret::load(&path, REMEDY).unwrap().bytes(), &[0x5a; SIZE]);
    }

    #[test]
    fn key_file_may_come_from_any_editor() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("\u{feff}# cluster key\r\n{}\r\n5A5A\r\n", "5a".repeat(30));
        for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Secret::load(file.path(), REMEDY).unwrap().bytes(), &[0x5a; SIZE]);
        }
        assert!(
            Secret::load(Path::new("/dev/zero"), REMEDY).unwrap_err().to_string().contains("limit of 2KiB")
        );
    }

    #[test]
    fn only_world_readable_key_file_draws_warning() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (mode, warns) in [(0o600, false), (0o640, false), (0o644, true)] {
            std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            assert_eq!(
                exposure(file.path()).is_some_and(|warning| warning.contains("chmod 600")),
                warns,
                "{mode:o}"
            );
        }
    }

    #[test]
    fn saved_secret_is_owner_only_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.key");
        std::fs::write(&path, "everybody's").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        Secret::take(&mut [0x5a; SIZE]).save(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Secret::load(&path, REMEDY).unwrap().bytes(), &[0x5a; SIZE]);
    }
}
