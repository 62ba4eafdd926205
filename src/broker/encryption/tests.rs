//! The envelope, key lists and key files.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use comb_storage::format::entry::Entry;
use comb_storage::types::{IdHash, MessageId};

use super::*;

const ID: MessageId = MessageId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);

fn keyring(text: &str) -> Keyring {
    Keyring::load(None, Some(text)).unwrap()
}

fn from_file(bytes: impl AsRef<[u8]>) -> Result<Vec<KeyId>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    Keyring::load(Some(file.path()), None).map(|keys| keys.ids()).map_err(|error| error.to_string())
}

/// Computed from `docs/internals/FORMAT.md` with the crypto module of Node.js.
fn known_envelope() -> Vec<u8> {
    testkit::fixtures::parse_hex(
        "ff454e01 1f94a2a1 222222222222222222222222 05000000 4aea179b1e8a3d50 70642c6ed283d53f1371e309904667c4",
    )
}

#[test]
fn the_documented_format_decrypts_with_its_key_only() {
    let stored = known_envelope();
    assert_eq!(keyring(&"11".repeat(32)).decryptor().payload(ID, &stored).unwrap(), b"\"secret\"");
    let error = keyring(&"12".repeat(32)).decryptor().payload(ID, &stored).unwrap_err();
    assert!(error.code() == "encryption_key_missing" && error.to_string().contains("1f94a2a1"), "{error}");
}

#[test]
fn a_modified_truncated_or_moved_ciphertext_is_rejected() {
    let (keys, stored) = (keyring(&"11".repeat(32)), known_envelope());
    let mut decryptor = keys.decryptor();
    let failed = Err(EncryptionError::Failed(keys.ids()[0]));
    for bit in 8 * 8..stored.len() * 8 {
        let mut modified = stored.clone();
        modified[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decryptor.payload(ID, &modified), failed, "bit {bit}");
    }
    for length in 24..stored.len() {
        assert_eq!(decryptor.payload(ID, &stored[..length]), failed);
    }
    // This id gives the same nonce, so only the associated data differs.
    assert_eq!(decryptor.payload(MessageId(ID.0.rotate_left(64)), &stored), failed);
}

#[test]
fn every_form_of_entry_shows_its_key_and_decrypts() {
    let encryption = Encryption::default();
    encryption.add_keys(&keyring(&"11".repeat(32))).unwrap();
    encryption.reset_modes(Mode::Required);
    for transaction_id in [ID.text(), MessageId(7).text(), "order".to_owned()] {
        for (trace, producer, bytes) in
            [(None, None, 0), (Some(1), None, 1), (None, Some("a"), 16), (Some(1), Some("é"), 70_000)]
        {
            let (transaction_id, payload) = (transaction_id.as_str().into(), &vec![b'1'; bytes]);
            let entry = Entry { id: ID, hash: IdHash(1), transaction_id, trace, producer, payload };
            let mut run = Vec::new();
            encryption.encryptor().append("q", &entry, &mut run).unwrap();
            assert_eq!(KeyId::of_entries(&run), encryption.keys().ids().pop());
            assert_eq!(run.len(), entry.encoded_bytes() + 40);
            assert_eq!(encryption.keys().decryptor().entry(&Entry::decode(&run).unwrap().0), Ok(entry));
        }
    }
}

#[test]
fn key_files_are_read_as_editors_and_shells_save_them() {
    let (new, old) = ("fb".repeat(32), "11".repeat(32));
    let base64 = format!("{}+/s=", "+/v7".repeat(10));
    let expected = Ok([keyring(&new).ids(), keyring(&old).ids()].concat());
    for text in [
        format!("{new}\n{old}"),
        format!("\u{feff}# rotated\r\n\r\n  {}\t# active\r\n0x{old}\r\n\u{1a}", new.to_uppercase()),
        format!("“{new}”\u{a0}\r{old}\r{new}\r"),
        format!("export QUEEN_ENCRYPTION_KEY=\"{base64}, {old}\"\n"),
        format!("{};{old}", base64.replace('+', "-").replace('/', "_")),
    ] {
        assert_eq!(from_file(&text), expected, "{text:?}");
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(from_file(utf16), expected, "{text:?}");
    }
}

#[test]
fn errors_name_the_cause_and_do_not_quote_a_key() {
    let key = "ab".repeat(32);
    for (text, cause) in [
        (format!("{key}\n{}", &key[2..]), "line 2 has an invalid key of 62 characters"),
        (format!("{key}ab"), "66 characters"),
        (format!("{}g", &key[1..]), "hex digits"),
        (format!("JWT_SECRET={key}"), "line 1"),
        (format!("# {key}"), "contains no key"),
        ("\0".repeat(32), "not text"),
        ("\n".to_owned(), "empty"),
    ] {
        let error = from_file(text).unwrap_err();
        assert!(error.contains(cause) && !error.contains("ababab"), "{error}");
    }
    let error = Keyring::load(Some(key.as_ref()), None).unwrap_err().to_string();
    assert!(error.contains("not a path") && !error.contains("ababab"), "{error}");
}
