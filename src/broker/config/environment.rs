//! Tells a misspelled setting from an unrelated `COMB_` variable, such as the `COMB_QUEUE` of an application.
//!
//! Ignoring `COMB_DATA_DIR` would start the daemon on the wrong directory, so a near miss is an error.

use super::settings::{SETTINGS, Setting};

/// Words that people add to a name, or leave out, without meaning another setting.
const FILLERS: &[&str] = &[
    "COMB",
    "DIR",
    "DIRECTORY",
    "PATH",
    "FILE",
    "ADDR",
    "ADDRESS",
    "BYTES",
    "SIZE",
    "MS",
    "SECONDS",
    "SECS",
    "MINUTES",
    "MAX",
    "HTTP",
    "LIMITS",
    "LOG",
    "IO",
    "GROUPS",
    "",
];

/// The variables of `combctl` and the worker libraries, which are often set in the daemon's shell too.
pub(super) const OF_CLIENTS: &[&str] =
    &["COMB_URL", "COMB_TOKEN", "COMB_TOKEN_FILE", "COMB_CA_CERT", "COMB_CLIENT_CERT", "COMB_CLIENT_KEY"];

/// Every `COMB_` variable that the daemon reads.
pub(super) fn known_variables() -> impl Iterator<Item = String> {
    SETTINGS.iter().map(Setting::variable).chain(["COMB_CONFIG".to_owned()])
}

/// The variable that `name` was probably meant to be.
pub(super) fn near_miss(name: &str) -> Option<String> {
    let name = name.to_ascii_uppercase();
    // A single word such as COMB_GROUP is too general to mean COMB_LOG_GROUP_BYTES.
    let is_compound = name.matches('_').count() > 1;
    let candidates = known_variables().filter_map(|known| {
        let distance = strsim::damerau_levenshtein(&name, &known);
        // Two edits turn a short name into another word: COMB_PORT into COMB_HOST.
        let tolerance = if known.len() > "COMB_CONFIG".len() { 2 } else { 1 };
        let has_same_words = is_compound && key_words(&name).eq(key_words(&known));
        (distance <= tolerance || has_same_words).then_some((distance, known))
    });
    candidates.min().map(|(_, known)| known)
}

fn key_words(name: &str) -> impl Iterator<Item = &str> {
    name.split('_').filter(|word| !FILLERS.contains(word))
}
