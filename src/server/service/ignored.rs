//! Decides whether an unknown name in a request may be ignored, and collects the request's warnings.
//!
//! A parser calls [`check`] only after it has met an unknown name, so other requests pay nothing. Outside a request, as in
//! the embedded API, nothing is checked or recorded.

use comb_storage::sync::Mutex;
use hashbrown::HashSet;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Error;
use super::inflight::account::{charge, reserve, with_remarks};
use super::json::Text;

/// Maximum number of different unknown names in a request. Each takes microseconds to check.
const NAMES_MAX: usize = 4096;

/// The memory that remembers a name, including the growth of its table.
const NAME_BYTES: usize = 32;

/// A longer name resembles none of ours.
const NAME_BYTES_MAX: usize = 64;

/// Maximum warnings per response. Proxies commonly allow 4 KiB for all headers.
const WARNINGS_MAX: usize = 8;

const TOO_MANY: &str =
    "the request has too many unknown names to check them; put your own fields into the payload";

/// The remedy for an ack that suggests a failure, but has no status.
pub(crate) const NO_STATUS: &str =
    "an ack without a status completes the message, so use \"status\" to report a failure";

/// Where in a request a name was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Query,
    /// An object of the body, with the name of its type.
    Object(&'static str),
}

/// The names that have an effect in a place, and whether each was sent there.
pub(crate) type Known = [(&'static str, bool)];

/// Knows the mistakes that clients make in one kind of request.
pub(crate) trait Judge: Sync {
    /// What to send instead of an unknown name, or `None` if it may be ignored.
    fn remedy(&self, place: Place, known: &Known, name: &str) -> Option<String>;
}

/// What one request has recorded.
#[derive(Default)]
pub(crate) struct Remarks {
    /// Hashes of the names that were checked, because the elements of a list usually repeat theirs.
    harmless: Mutex<HashSet<u64>>,
    /// The code and the text of each warning.
    warnings: Mutex<Vec<(&'static str, String)>>,
}

impl Remarks {
    pub(crate) fn take_warnings(&self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut *self.warnings.lock())
    }
}

/// The text that rejects a name, if it is a mistake.
pub(crate) fn rejection(judge: &dyn Judge, place: Place, known: &Known, name: &str) -> Option<String> {
    let remedy = (name.len() <= NAME_BYTES_MAX).then(|| judge.remedy(place, known, name))??;
    let kind = if place == Place::Query { "query parameter" } else { "field" };
    Some(format!("the {kind} \"{}\" is not supported; {remedy}", name.escape_default()))
}

/// Checks an unknown name of the current request.
///
/// # Errors
/// The name is a mistake. The text says what to send instead.
#[cold]
pub(crate) fn check(place: Place, known: &Known, name: &str) -> Result<(), String> {
    let object = if let Place::Object(object) = place { object } else { "" };
    let sent = known.iter().fold(0, |bits: u64, (_, is_sent)| bits << 1 | u64::from(*is_sent));
    let hash = xxh3_64_with_seed(name.as_bytes(), xxh3_64(object.as_bytes()) ^ sent);
    let checked = with_remarks(|remarks, judge| {
        let mut harmless = remarks.harmless.lock();
        let Some(judge) = judge.filter(|_| !harmless.contains(&hash)) else { return Ok(()) };
        rejection(judge, place, known, name).map_or(Ok(()), Err)?;
        if harmless.len() == NAMES_MAX {
            return Err(TOO_MANY.to_owned());
        }
        charge(NAME_BYTES).map_err(Error::into_text)?;
        harmless.insert(hash);
        Ok(())
    });
    checked.unwrap_or(Ok(()))
}

/// The unknown keys of one JSON object, until all of its known keys have been read.
#[derive(Default)]
pub(crate) struct UnknownKeys<'a>(Vec<Text<'a>>);

impl<'a> UnknownKeys<'a> {
    #[cold]
    pub(crate) fn add(&mut self, key: Text<'a>, value: &RawValue) -> Result<(), String> {
        // An ack of a transaction is also valid on its own, whereas another type may mean a failure.
        if (key.as_str(), value.get()) == ("type", "\"ack\"") {
            return Ok(());
        }
        if self.0.len() == NAMES_MAX {
            return Err(TOO_MANY.to_owned());
        }
        // The list ends with its object, so only a long one is worth a charge.
        if self.0.len() >= 64 {
            reserve(&mut self.0, 1).map_err(Error::into_text)?;
        }
        self.0.push(key);
        Ok(())
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cold]
    pub(crate) fn check(&self, object: &'static str, known: &Known) -> Result<(), String> {
        self.0.iter().try_for_each(|key| check(Place::Object(object), known, key.as_str()))
    }
}

/// A field of an envelope. If its type allows null, the inherent `is_sent` hides that of [`NeverNull`].
pub(crate) struct Field<'a, T>(pub &'a Option<T>);

impl<T> Field<'_, Option<T>> {
    pub(crate) fn is_sent(&self) -> bool {
        matches!(self.0, Some(Some(_)))
    }
}

pub(crate) trait NeverNull {
    fn is_sent(&self) -> bool;
}

impl<T> NeverNull for Field<'_, T> {
    fn is_sent(&self) -> bool {
        self.0.is_some()
    }
}

/// Rejects a field that was sent next to a list, if an element lacks its own. Each of `fields` says whether that is so.
#[inline]
pub(crate) fn check_beside_list<const N: usize>(fields: [(&str, bool); N]) -> Result<(), Error> {
    fields.iter().find(|(_, is_lost)| *is_lost).map_or(Ok(()), |(name, _)| {
        Err(Error::bad_request(format!("\"{name}\" has no effect next to a list; set it on each element")))
    })
}

/// Adds a warning to the response. `text` must be printable ASCII.
#[cold]
pub(crate) fn warn(code: &'static str, text: String) {
    with_remarks(|remarks, _| {
        let mut warnings = remarks.warnings.lock();
        if warnings.len() < WARNINGS_MAX && warnings.iter().all(|(_, earlier)| *earlier != text) {
            warnings.push((code, text));
        }
    });
}

/// Tells the client what the value of a known name has done, which may or may not be intended. The text continues the
/// name, and a remedy follows a semicolon.
#[cold]
pub(crate) fn hint(name: &str, text: &'static str) {
    if name.len() <= NAME_BYTES_MAX {
        warn("hint", format!("\"{name}\" {text}"));
    }
}
