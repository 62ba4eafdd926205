//! Reads keys, certificates and tokens in the forms in which editors and shells save them.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use pem::Pem;
use zeroize::Zeroizing;

use super::KeyError;

/// Enough for a bundle of certificate authorities.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads a token, secret or PEM file. Accepts UTF-8 and UTF-16, removes byte order marks and surrounding white space,
/// and converts line endings to LF.
///
/// # Errors
/// The file is unreadable, empty, larger than 4 MiB or not text.
pub fn read_credential(path: impl AsRef<Path>) -> Result<String, KeyError> {
    let failed = |cause: &str| KeyError::new(cause).about(path.as_ref().display());
    let mut bytes = Zeroizing::new(Vec::new());
    std::fs::File::open(&path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| failed(&format!("cannot read the file: {error}")))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(failed("the file is larger than 4 MiB; check the path"));
    }
    let text = decode(&bytes).filter(|text| !text.contains('\0')).ok_or_else(|| {
        failed("the file is not text; save keys and certificates as PEM, and secrets as hex or Base64")
    })?;
    match text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n").trim() {
        "" => Err(failed("the file is empty")),
        text => Ok(text.to_owned()),
    }
}

fn decode(bytes: &[u8]) -> Option<String> {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xFF, 0xFE, ..] => u16::from_le_bytes,
        [0xFE, 0xFF, ..] => u16::from_be_bytes,
        _ => return str::from_utf8(bytes).ok().map(str::to_owned),
    };
    let (pairs, []) = bytes.as_chunks() else { return None };
    char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<_, _>>().ok()
}

/// The PEM blocks of a text. Lines may be indented, or joined with a literal `\n` as is usual in environment files.
pub(crate) fn pem_blocks(text: &str) -> Result<Vec<Pem>, KeyError> {
    if text.contains("BEGIN ENCRYPTED") || text.contains(",ENCRYPTED") {
        return Err(KeyError::new("the key has a passphrase; remove it with `openssl pkey -in FILE`"));
    }
    let text = text.replace("\\r", "").replace("\\n", "\n");
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    match (pem::parse_many(lines.join("\n")), text.matches("-----BEGIN ").count()) {
        (_, 0) => Err(KeyError::new("not in PEM format: no line starts with -----BEGIN")),
        (Ok(blocks), expected) if blocks.len() == expected => Ok(blocks),
        _ => Err(KeyError::new("a PEM block is truncated or corrupt; copy the file again")),
    }
}

/// The first private key of a PEM text.
pub(crate) fn private_key(text: &str) -> Result<Pem, KeyError> {
    let is_key = |block: &Pem| matches!(block.tag(), "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY");
    pem_blocks(text)?
        .into_iter()
        .find(is_key)
        .ok_or_else(|| KeyError::new("contains no private key in PKCS#8, PKCS#1 or SEC1 format"))
}

/// Reads and parses a file. Errors name the file.
pub fn parse_file<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, KeyError>) -> Result<T, KeyError> {
    parse(&Zeroizing::new(read_credential(path)?)).map_err(|error| error.about(path.display()))
}

/// Device, inode, length and time of the last change.
pub type FileVersion = (u64, u64, u64, i64, i64);

/// Identifies the current content of a regular file, following symbolic links.
pub fn version(path: &Path) -> Option<FileVersion> {
    let file = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    Some((file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}
