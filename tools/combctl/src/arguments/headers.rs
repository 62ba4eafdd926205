//! Message headers on the command line and in exported lines.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};

pub(crate) type Headers = BTreeMap<String, String>;

/// The header in which a replayed dead letter keeps its first transaction id.
pub(crate) const ORIGINAL_ID: &str = "comb-original-id";

/// The headers and the document of a stored, decrypted payload.
pub(crate) fn split(stored: &[u8]) -> (Headers, &[u8]) {
    match comb_storage::format::headers::split_headers(stored) {
        ([], payload) => (Headers::new(), payload),
        (json, payload) => {
            serde_json::from_slice(json).map_or((Headers::new(), stored), |headers| (headers, payload))
        }
    }
}

/// Adds the field `headers` to an object, unless there are none.
pub(crate) fn add(object: &mut Value, headers: &Headers) {
    if let Some(object) = object.as_object_mut().filter(|_| !headers.is_empty()) {
        object.insert("headers".to_owned(), json!(headers));
    }
}

#[derive(Debug, Args)]
pub(crate) struct HeaderArgs {
    /// Message header; can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = pair)]
    pairs: Vec<(String, String)>,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl HeaderArgs {
    pub(crate) fn added_to(&self, mut message: Value) -> Value {
        add(&mut message, &self.pairs.iter().cloned().collect());
        message
    }
}
