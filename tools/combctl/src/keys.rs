//! Encryption keys of offline commands, and `combctl keys`.

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use comb_broker::encryption::{EncryptionError, KeyId, Keyring};
use comb_server::embedded::Builder;
use comb_storage::types::MessageId;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::arguments::headers::{self, Headers};
use crate::directory::Directory;
use crate::failure::{Failure, failure};
use crate::output::Output;
use crate::output::table::Table;

/// Where the keys are. As for the daemon, they can also be in the environment.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeySource {
    /// Encryption keys of offline commands. COMB_ENCRYPTION_KEY or QUEEN_ENCRYPTION_KEY can hold keys too.
    #[arg(long, global = true, display_order = 101, env = "COMB_ENCRYPTION_KEY_FILE", value_name = "FILE", value_parser = crate::arguments::path())]
    encryption_key_file: Option<PathBuf>,
}

impl KeySource {
    pub(crate) fn load(&self) -> Result<Keyring, Failure> {
        Keyring::load(self.encryption_key_file.as_deref(), from_environment().as_deref())
            .map_err(|error| Failure::Plain(error.to_string()))
    }

    /// Passes the keys to an embedded broker.
    pub(crate) fn configure(&self, mut builder: Builder) -> Builder {
        if let Some(path) = &self.encryption_key_file {
            builder = builder.set("encryption.key_file", path.display());
        }
        if let Some(text) = from_environment() {
            builder = builder.set("encryption.key", text);
        }
        builder
    }
}

fn from_environment() -> Option<String> {
    let mut values = ["COMB_ENCRYPTION_KEY", "QUEEN_ENCRYPTION_KEY"].into_iter().filter_map(std::env::var_os);
    values.find(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

impl From<EncryptionError> for Failure {
    fn from(error: EncryptionError) -> Failure {
        failure!("{error} ({})", error.code())
    }
}

/// The `encryptedPayload` field of a message line, if the payload is encrypted.
pub(crate) fn encrypted_field(payload: &[u8]) -> Option<Value> {
    KeyId::of_payload(payload)
        .map(|key| json!({"keyId": key.to_string(), "base64": STANDARD.encode(payload)}))
}

/// The headers and the payload in an `encryptedPayload` field.
pub(crate) fn decrypt_field(
    keys: &Keyring,
    field: &Value,
    message_id: Option<&str>,
) -> Result<(Headers, String), Failure> {
    let invalid = || failure!("encryptedPayload or messageId is invalid; do not edit these fields");
    let stored = field.get("base64").and_then(|text| STANDARD.decode(text.as_str()?).ok());
    let stored = stored.filter(|stored| KeyId::of_payload(stored).is_some()).ok_or_else(invalid)?;
    let id = message_id.and_then(|id| uuid::Uuid::try_parse(id).ok()).ok_or_else(invalid)?;
    match headers::split(keys.decryptor().payload(MessageId(id.as_u128()), &stored)?) {
        (headers, []) => Ok((headers, "null".to_owned())),
        (headers, payload) => Ok((
            headers,
            serde_json::from_slice::<&RawValue>(payload).map_err(|_| invalid())?.get().to_owned(),
        )),
    }
}

/// Lists the keys that are needed or given. Returns false if keys are given and a needed one is not among them.
pub(crate) fn run(directory: &Directory, keys: &Keyring, output: &Output) -> Result<bool, Failure> {
    let (needed, given) = (directory.state.encrypted_messages(), keys.ids());
    let status = |key: &KeyId, messages| match given.iter().position(|id| id == key) {
        Some(0) => "active",
        Some(_) if messages == 0 => "unused",
        None if !given.is_empty() => "missing",
        _ => "needed",
    };
    let unused =
        given.iter().filter(|id| !needed.keys().any(|(key, _)| key == *id)).map(|key| (key, None, 0));
    let rows = needed.iter().map(|((key, queue), messages)| (key, Some(queue), *messages)).chain(unused);
    let rows = rows.map(|(key, queue, messages)| {
        json!({"keyId": key.to_string(), "status": status(key, messages), "queue": queue, "messages": messages})
    });
    let rows: Vec<Value> = rows.collect();
    let text = match rows.is_empty() {
        true => "no retained message is encrypted\n".to_owned(),
        false => Table::of(&["keyId", "status", "queue", "messages"], &rows).text(),
    };
    output.print(&json!({"keys": rows}), &text)?;
    Ok(given.is_empty() || needed.keys().all(|(key, _)| given.contains(key)))
}
