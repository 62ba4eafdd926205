//! Reads the operations of a bulk decision from a file.

use std::path::Path;

use serde_json::Value;

use crate::failure::Failure;
use crate::live::input;
use crate::live::print::{rows, text};

/// An operation that the user named, with what they checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Named {
    pub(super) id: uuid::Uuid,
    pub(super) attempt: Option<String>,
    pub(super) fence: Option<u64>,
    pub(super) revision: Option<String>,
    pub(super) result_id: Option<String>,
    /// Whether the entry itself says that the effect happened.
    pub(super) happened: Option<bool>,
}

fn plain(word: &str) -> String {
    word.trim().to_lowercase().replace(['_', ' '], "")
}

impl Named {
    /// Its result id, if the daemon would reject it, or if it names the contrary outcome.
    pub(super) fn placeholder(&self) -> Option<&str> {
        let is_outcome = |id: &str| plain(id).replace('-', "") == "didnothappen";
        self.result_id
            .as_deref()
            .filter(|id| comb_broker::operation::is_unusable_result(id) || is_outcome(id))
    }
}

/// Reads lines of text, or the JSON that `operations list`, `operations export` or a dry run prints.
pub(super) fn read(path: &Path) -> Result<Vec<Named>, Failure> {
    let content = input::read(path)?;
    let named =
        if content.trim_start().starts_with(['{', '[']) { of_json(&content) } else { of_lines(&content) };
    named.map_err(|cause| input::invalid(path, cause).note("nothing was changed"))
}

fn of_lines(content: &str) -> Result<Vec<Named>, String> {
    let mut named = Vec::new();
    for (line, number) in content.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
        let words = line.split(|c: char| c.is_whitespace() || c == ',' || c == ';');
        let words: Vec<_> =
            words.map(|word| word.trim_matches(['"', '\''])).filter(|word| !word.is_empty()).collect();
        let Some((first, rest)) = words.split_first().filter(|(first, _)| !first.starts_with('#')) else {
            continue;
        };
        // A second UUID is more likely another operation than a result.
        let is_result = |word: &&str| word.parse::<uuid::Uuid>().is_err();
        match first.parse() {
            Ok(id) if rest.len() <= 1 && rest.iter().all(is_result) => {
                named.push(Named {
                    id,
                    result_id: rest.first().map(|id| (*id).to_owned()),
                    ..Named::default()
                });
            }
            _ => {
                return Err(format!(
                    "line {number} must have one operation id, optionally followed by a result id; remove headers and \
                     other columns, or write JSON objects with id and resultId"
                ));
            }
        }
    }
    Ok(named)
}

fn of_json(content: &str) -> Result<Vec<Named>, String> {
    let mut named = Vec::new();
    for document in serde_json::Deserializer::from_str(content).into_iter::<Value>() {
        let document = document.map_err(|error| format!("invalid JSON: {error}"))?;
        let entries = match document.pointer("/affected/operations").unwrap_or(&document) {
            list if list.is_array() => rows(list),
            single => std::slice::from_ref(single),
        };
        for entry in entries {
            named.push(of_entry(entry).ok_or_else(|| {
                format!(
                    "entry {} must have an operation id as id; attemptId, revision and resultId must be strings, and fence a number",
                    named.len() + 1
                )
            })?);
        }
    }
    Ok(named)
}

fn of_entry(entry: &Value) -> Option<Named> {
    fn optional<T>(value: &Value, read: impl Fn(&Value) -> Option<T>) -> Option<Option<T>> {
        if value.is_null() { Some(None) } else { read(value).map(Some) }
    }
    let string = |value: &Value| value.as_str().map(str::to_owned);
    Some(Named {
        id: entry.as_str().unwrap_or(text(&entry["id"])).trim().parse().ok()?,
        attempt: optional(entry.get("attemptId").unwrap_or(&entry["attempt"]["id"]), string)?,
        fence: optional(&entry["fence"], Value::as_u64)?,
        revision: optional(&entry["revision"], string)?,
        result_id: optional(entry.get("resultId").unwrap_or(&entry["result_id"]), string)?,
        happened: match plain(text(&entry["outcome"])).replace('-', "").as_str() {
            "happened" => Some(true),
            "didnothappen" => Some(false),
            _ => entry["happened"].as_bool(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0b9f7c1e-5d0a-4f3b-9a55-6f2f5f1d8c11";

    #[test]
    fn lines_accept_common_separators_and_reject_extra_columns() {
        for separator in [" ", "\t", ",", "; ", "\u{a0}"] {
            let named = of_lines(&format!("# checked\r\n\r\n\"{ID}\"{separator}ch_1\r{ID}{separator}\n"))
                .expect("valid");
            let results: Vec<_> = named.iter().map(|named| named.result_id.as_deref()).collect();
            assert_eq!(results, [Some("ch_1"), None]);
        }
        for line in ["id,result".to_owned(), format!("{ID} orders billing"), format!("{ID},{ID}")] {
            assert!(of_lines(&format!("\n{line}")).expect_err("invalid").starts_with("line 2"), "{line}");
        }
    }

    #[test]
    fn json_keeps_the_attempt_and_fence_that_were_checked() {
        let expected = [Named {
            id: ID.parse().expect("valid"),
            attempt: Some("a".into()),
            fence: Some(2),
            ..Named::default()
        }];
        for json in [
            format!(r#"{{"id":"{ID}","attempt":{{"id":"a"}},"fence":2}}"#),
            format!(r#"[{{"id":"{ID}","attemptId":"a","fence":2}}]"#),
            format!(r#"{{"affected":{{"operations":[{{"id":"{ID}","attemptId":"a","fence":2}}]}}}}"#),
        ] {
            assert_eq!(of_json(&json).expect("valid"), expected);
        }
        assert!(
            of_json(&format!(r#"{{"id":"{ID}","fence":"2"}}"#)).expect_err("invalid").starts_with("entry 1")
        );
    }
}
