//! Explains an unknown key in a configuration file.

use super::ConfigError;
use super::environment::near_miss;
use super::settings::SETTINGS;

const SUGGESTIONS_MAX: usize = 4;

fn leaf(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

/// How to write a setting in a file.
fn placed(key: &str) -> String {
    match key.split_once('.') {
        Some((table, name)) => format!("{key} (write {name} under [{table}])"),
        None => format!("{key} (write it above the first [table] heading)"),
    }
}

/// The settings that `key` resembles, by the first rule that finds any.
fn candidates(key: &str) -> Vec<&'static str> {
    let flat = |key: &str| key.to_ascii_lowercase().replace(['.', '_', '-'], "");
    let (whole, name) = (flat(key), flat(leaf(key)));
    let inner = key.split_once('.').map(|(_, inner)| flat(inner));
    let variables = [key, leaf(key)].map(|key| near_miss(&format!("COMB_{}", key.replace(['.', '-'], "_"))));
    let is_near = |one: &str, other: &str| strsim::damerau_levenshtein(one, other) <= (one.len() / 4).min(2);
    let rules: [&dyn Fn(&str) -> bool; 7] = [
        &|known| flat(known) == whole || Some(flat(known)) == inner,
        &|known| flat(leaf(known)) == name && is_near(&flat(known), &whole),
        &|known| flat(leaf(known)) == name,
        &|known| is_near(&flat(known), &whole),
        &|known| flat(known).starts_with(&whole),
        &|known| variables.iter().flatten().any(|variable| flat(variable) == format!("comb{}", flat(known))),
        &|known| is_near(&flat(leaf(known)), &name),
    ];
    let matching = |rule: &&dyn Fn(&str) -> bool| -> Vec<_> {
        SETTINGS.iter().map(|setting| setting.key).filter(|known| rule(known)).take(SUGGESTIONS_MAX).collect()
    };
    rules.iter().map(matching).find(|found| !found.is_empty()).unwrap_or_default()
}

pub(super) fn unknown_key(mut key: String, mut value: &toml::Value) -> ConfigError {
    // A dotted key below a heading is a nested table.
    while let Some((name, inner)) = value.as_table().and_then(|table| table.iter().next())
        && candidates(&key).iter().all(|known| leaf(known) != leaf(&key))
    {
        (key, value) = (format!("{key}.{name}"), inner);
    }
    let found: Vec<_> = candidates(&key).into_iter().map(placed).collect();
    let hint = match found.as_slice() {
        _ if key.starts_with("queues.") && !found.iter().any(|it| it.contains(leaf(&key))) => {
            ". Queue options belong under [queues.defaults]".to_owned()
        }
        [] => String::new(),
        _ => format!(". Did you mean {}?", found.join(" or ")),
    };
    let allowed = format!("those that `combd --print-config` prints{hint}");
    ConfigError::Unknown { what: "configuration key", name: key.escape_debug().take(100).collect(), allowed }
}
