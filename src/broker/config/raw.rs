//! Raw settings: what flags, environment and file say, checked for names and types but not yet for sense.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::command_line::parse_flags;
use super::environment::{OF_CLIENTS, known_variables, near_miss};
use super::network::bind_address;
use super::parse::{boolean, duration, expand_home, size};
use super::security::{self, ALIASES, REDACTED, Secret};
use super::settings::{Kind, SETTINGS, Setting};
use super::{Config, ConfigError, Startup};

/// A value with the type of its setting.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Number(u64),
    Flag(bool),
    Text(String),
    Secret(Secret),
    Table(toml::Table),
    List(Vec<String>),
}

/// The value of every setting, by key, and the keys that a flag or a variable gives.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Values(HashMap<&'static str, Value>, Vec<&'static str>);

impl Values {
    pub(super) fn defaults() -> Values {
        Values(SETTINGS.iter().map(|setting| (setting.key, default(setting))).collect(), Vec::new())
    }

    /// One setting as a TOML value.
    pub(super) fn shown(&self, key: &str) -> String {
        match self.0.get(key) {
            Some(Value::Number(number)) => number.to_string(),
            Some(Value::Flag(flag)) => flag.to_string(),
            Some(Value::Text(text)) => toml::Value::from(text.as_str()).to_string(),
            Some(Value::Secret(secret)) => format!("{secret:?}"),
            Some(Value::Table(table)) => toml::Value::Table(table.clone()).to_string(),
            Some(Value::List(list)) => toml::Value::from(list.clone()).to_string(),
            None => unreachable!("setting {key} is not in the table"),
        }
    }

    pub(super) fn list(&self, key: &str) -> &[String] {
        match self.0.get(key) {
            Some(Value::List(list)) => list,
            other => unreachable!("setting {key} is a list, not {other:?}"),
        }
    }

    pub(super) fn json(&self, key: &str) -> serde_json::Value {
        match self.0.get(key) {
            Some(Value::Table(table)) => serde_json::json!(table),
            other => unreachable!("setting {key} is a table, not {other:?}"),
        }
    }

    pub(super) fn number(&self, key: &str) -> u64 {
        match self.0.get(key) {
            Some(Value::Number(number)) => *number,
            other => unreachable!("setting {key} is a number in the table, not {other:?}"),
        }
    }

    /// Whether a flag or a variable gives the setting. A file may list every default, so it counts only for
    /// `auth.enabled`, whose default `--print-config` prints as a comment.
    pub(super) fn is_explicit(&self, key: &str) -> bool {
        self.1.contains(&key)
    }

    pub(super) fn set_number(&mut self, key: &'static str, number: u64) {
        self.0.insert(key, Value::Number(number));
    }

    pub(super) fn is_default(&self, key: &str) -> bool {
        SETTINGS.iter().any(|setting| setting.key == key && self.0.get(key) == Some(&default(setting)))
    }

    /// A number whose range in the table fits 32 bits.
    pub(super) fn number32(&self, key: &str) -> u32 {
        u32::try_from(self.number(key)).expect("the table bounds it to 32 bits")
    }

    pub(super) fn flag(&self, key: &str) -> bool {
        match self.0.get(key) {
            Some(Value::Flag(flag)) => *flag,
            other => unreachable!("setting {key} is a truth value in the table, not {other:?}"),
        }
    }

    /// The text of a `Kind::Optional` or `Kind::Secret`, if it is set.
    pub(super) fn optional(&self, key: &str) -> Option<&str> {
        Some(self.text(key)).filter(|text| !text.is_empty())
    }

    pub(super) fn text(&self, key: &str) -> &str {
        match self.0.get(key) {
            Some(Value::Text(text)) => text,
            Some(Value::Secret(secret)) => &secret.0,
            other => unreachable!("setting {key} is text in the table, not {other:?}"),
        }
    }
}

/// Variables that turn on a protection of Queen MQ that Comb lacks. Ignoring one would let tenants see each other's data.
const PROTECTION: &[&str] = &["QUEEN_TENANCY_HEADER", "QUEEN_PROXY_EMBEDDED"];

/// Reads flags, then environment, then the file that one of them names.
pub(super) fn read(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Startup, ConfigError> {
    let matches = parse_flags(&arguments.collect::<Vec<_>>()).map_err(ConfigError::Usage)?;
    let Variables { ours: mut environment, home, mut warnings } = variables(environment)?;
    let config = matches.get_one::<String>("config").cloned().or_else(|| environment.remove("COMB_CONFIG"));
    let mut file = match config {
        Some(path) => from_file(Path::new(&full_path("config", &path, home.as_deref())?))?,
        None => HashMap::new(),
    };
    let (mut values, mut sources) = (Values::defaults(), HashMap::new());
    let is_given = |setting: &Setting| {
        matches.get_one::<String>(setting.key).is_some()
            || environment.contains_key(&setting.variable())
            || file.get(setting.key).is_some_and(|value| *value != default(setting))
    };
    let has_key = SETTINGS.iter().any(|setting| security::KEYS.contains(&setting.key) && is_given(setting));
    values.0.insert("auth.enabled", Value::Flag(has_key));
    for setting in SETTINGS {
        let alias = security::alias(setting.key, values.flag("auth.enabled"));
        let (source, value) = if let Some(text) = matches.get_one::<String>(setting.key) {
            (Source::Flag, parse(setting, text, &format!("--{}", setting.flag()))?)
        } else if let Some(text) = environment.get(&setting.variable()) {
            (Source::Variable, parse(setting, text, &setting.variable())?)
        } else if let Some(text) = environment.get("PORT").filter(|_| setting.key == "port") {
            (Source::PortVariable, parse(setting, text, "PORT")?)
        } else if let Some((name, text)) = alias.and_then(|name| environment.get_key_value(name)) {
            (Source::Variable, parse(setting, text, name)?)
        } else if let Some(value) = file.remove(setting.key) {
            (Source::File, value)
        } else {
            continue;
        };
        let value = match value {
            Value::Text(path) if setting.key.ends_with("_file") && !path.is_empty() => {
                Value::Text(full_path(setting.key, &path, home.as_deref())?)
            }
            other => other,
        };
        values.0.insert(setting.key, value);
        if source != Source::File || setting.key == "auth.enabled" {
            values.1.push(setting.key);
        }
        sources.insert(setting.key, source);
    }
    security::validate(&values)?;
    super::cluster::validate(&values)?;
    super::archive::validate(&values)?;
    warnings.extend(security::unused_variable(&values, &environment));
    warnings.extend(super::archive::switch_warning(&values));
    split_bind(&mut values, sources.get("bind").cmp(&sources.get("port")))?;
    let data = data_path(values.text("data"), home.as_deref(), &mut warnings)?;
    values.0.insert("data", Value::Text(data));
    let settings = Config::resolve(values, matches.get_flag("check-config"))?;
    Ok(Startup { settings, print: matches.get_flag("print-config"), warnings })
}

/// Where a value comes from, in ascending precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    File,
    PortVariable,
    Variable,
    Flag,
}

/// Moves a port in `bind` to `port`. `precedence` compares the source of `bind` with that of `port`.
fn split_bind(values: &mut Values, precedence: Ordering) -> Result<(), ConfigError> {
    // An invalid address is reported when the `Config` is built.
    let Some((address, port)) = bind_address(values.text("bind")) else { return Ok(()) };
    match (port.map(u64::from), precedence) {
        (Some(port), Ordering::Greater) => {
            values.0.insert("port", Value::Number(port));
        }
        (Some(port), Ordering::Equal) if port != values.number("port") => {
            let allowed = format!("an address without a port, because port is {}", values.shown("port"));
            return Err(ConfigError::invalid("bind", &values.shown("bind"), &allowed));
        }
        _ => {}
    }
    values.0.insert("bind", Value::Text(address.to_string()));
    Ok(())
}

/// Version 0.1.0 did not expand `~`. A log that it created in a directory of that name stays in use, because the daemon
/// would otherwise start empty after an upgrade.
fn data_path(text: &str, home: Option<&Path>, warnings: &mut Vec<String>) -> Result<String, ConfigError> {
    if text.starts_with('~') && Path::new(text).join("segments").is_dir() {
        let literal = format!("./{text}");
        warnings.push(format!("~ is not expanded in data, because {literal:?} holds a log; stop the daemon and move that directory"));
        return Ok(literal);
    }
    full_path("data", text, home)
}

fn full_path(key: &str, text: &str, home: Option<&Path>) -> Result<String, ConfigError> {
    let invalid = |allowed: &str| ConfigError::invalid(key, &format!("{text:?}"), allowed);
    let path = expand_home(Path::new(text), home).map_err(|error| invalid(error.expected))?;
    path.into_os_string().into_string().map_err(|_| invalid("a full path, because HOME is not UTF-8"))
}

/// The relevant part of the environment.
#[derive(Default)]
struct Variables {
    /// Settings that are not empty.
    ours: HashMap<String, String>,
    home: Option<PathBuf>,
    warnings: Vec<String>,
}

/// Sorts the environment. An unknown `COMB_` variable is an error if it resembles a setting, and otherwise a warning.
fn variables(environment: impl Iterator<Item = (OsString, OsString)>) -> Result<Variables, ConfigError> {
    let mut found = Variables::default();
    for (name, value) in environment {
        let name = name.to_string_lossy().into_owned();
        if name == "HOME" && !value.is_empty() {
            found.home = Some(PathBuf::from(&value));
        }
        if PROTECTION.contains(&name.as_str()) && is_on(&value) {
            let allowed = "unset, because Comb lacks this protection; use tokens with queue scopes (see docs/SECURITY.md)";
            return Err(ConfigError::invalid(&name, "on", allowed));
        }
        let is_alias = name == "PORT" || ALIASES.iter().any(|(_, alias)| *alias == name);
        let is_ours = name.starts_with("COMB_") && !OF_CLIENTS.contains(&name.as_str());
        if let Some(meant) = name.strip_prefix("COMBD_").map(|rest| format!("COMB_{rest}"))
            && known_variables().any(|known| known == meant)
            && !is_service_link(&meant, &value.to_string_lossy())
        {
            found
                .warnings
                .push(format!("ignoring the environment variable {name:?}: the setting is {meant}"));
        }
        if !(is_alias || is_ours) || is_service_link(&name, &value.to_string_lossy()) {
            continue;
        }
        if !is_alias && !known_variables().any(|known| known == name) {
            if let Some(meant) = near_miss(&name) {
                let allowed = format!("{meant} (probably intended) and the others that --help lists");
                return Err(ConfigError::Unknown { what: "environment variable", name, allowed });
            }
            found
                .warnings
                .push(format!("ignoring the environment variable {name:?}: it is not a setting of combd"));
            continue;
        }
        let value = value
            .into_string()
            .map_err(|_| ConfigError::invalid(&name, "in another encoding", "UTF-8 text"))?;
        // A variable that is there and empty is how compose files and units say that it is not set.
        if !value.is_empty() {
            found.ours.insert(name, value);
        }
    }
    Ok(found)
}

/// Whether a variable is neither empty nor false.
pub(super) fn is_on(value: &OsString) -> bool {
    !value.is_empty() && value.to_str().and_then(boolean) != Some(false)
}

/// Whether Kubernetes put this variable into the container, as it does for each service whose name begins with `comb`.
fn is_service_link(name: &str, value: &str) -> bool {
    const PROTOCOLS: [(&str, &str); 3] = [("_TCP", "tcp://"), ("_UDP", "udp://"), ("_SCTP", "sctp://")];
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && PROTOCOLS.iter().any(|(_, scheme)| value.starts_with(scheme)))
        || (name.contains("_PORT_") && PROTOCOLS.iter().any(|(protocol, _)| name.contains(protocol)))
}

fn from_file(path: &Path) -> Result<HashMap<&'static str, Value>, ConfigError> {
    let failed = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let bytes = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| failed("it is not UTF-8; save it with that encoding".to_owned()))?;
    let table: toml::Table = toml::from_str(&text).map_err(|error| {
        // The usual message quotes the line.
        if security::may_hold_secret(&text) {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            return failed(format!("line {}: {}", before.matches('\n').count() + 1, error.message()));
        }
        let is_unquoted = error
            .span()
            .and_then(|span| text.get(span))
            .is_some_and(|value| size(value).is_ok() || duration(value).is_ok());
        let hint = if is_unquoted { "a value with a unit needs quotes: \"64MiB\", \"30s\"" } else { "" };
        failed(format!("{error}{hint}"))
    })?;
    let mut values = HashMap::new();
    for (key, value) in table {
        let inner = match value {
            toml::Value::Table(inner) => {
                inner.into_iter().map(|(name, value)| (format!("{key}.{name}"), value)).collect()
            }
            other => vec![(key, other)],
        };
        for (key, value) in inner {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.key == key) else {
                return Err(super::suggest::unknown_key(key, &value));
            };
            values.insert(setting.key, from_toml(setting, value, path)?);
        }
    }
    Ok(values)
}

fn from_toml(setting: &Setting, value: toml::Value, path: &Path) -> Result<Value, ConfigError> {
    let name = format!("{} in {}", setting.key, path.display());
    match (setting.kind, value) {
        (Kind::Number { .. }, toml::Value::Integer(number)) => parse(setting, &number.to_string(), &name),
        (Kind::Table, toml::Value::Table(table)) => Ok(Value::Table(table)),
        (Kind::Flag, toml::Value::Boolean(flag)) => Ok(Value::Flag(flag)),
        (Kind::List { .. }, toml::Value::Array(entries)) if entries.iter().all(toml::Value::is_str) => {
            let entries: Vec<&str> = entries.iter().filter_map(toml::Value::as_str).collect();
            parse(setting, &entries.join(","), &name)
        }
        (_, toml::Value::String(text)) => parse(setting, &text, &name),
        (Kind::Secret, _) => Err(ConfigError::invalid(&name, "not a string", "in quotes")),
        (kind, other) => Err(ConfigError::invalid(&name, &other.to_string(), &typed(kind))),
    }
}

/// What a TOML value may be: the type matters there.
fn typed(kind: Kind) -> String {
    match kind {
        Kind::Number { .. } | Kind::Table | Kind::List { .. } => kind.allowed(),
        Kind::Flag => "true or false".to_owned(),
        Kind::Word(_) | Kind::Text(_) | Kind::Optional | Kind::Secret => {
            format!("a string: {}", kind.allowed())
        }
    }
}

fn default(setting: &Setting) -> Value {
    match setting.kind {
        Kind::Number { default, .. } => Value::Number(default),
        Kind::Flag => Value::Flag(false),
        Kind::Optional => Value::Text(String::new()),
        Kind::Secret => Value::Secret(Secret::default()),
        Kind::Table => Value::Table(toml::Table::new()),
        Kind::List { .. } => Value::List(Vec::new()),
        Kind::Word(words) => Value::Text(words.first().copied().unwrap_or_default().to_owned()),
        Kind::Text(default) => Value::Text(default.to_owned()),
    }
}

fn parse(setting: &Setting, text: &str, name: &str) -> Result<Value, ConfigError> {
    let value = match setting.kind {
        Kind::Number { min, max, .. } => setting
            .parse_number(text)
            .filter(|number| (min..=max).contains(number) && !text.starts_with('+'))
            .map(Value::Number),
        Kind::Flag => boolean(text).map(Value::Flag),
        Kind::Table => serde_json::from_str(text).ok().map(Value::Table),
        Kind::Word(words) => {
            let word = text.trim().to_ascii_lowercase();
            words.contains(&word.as_str()).then_some(Value::Text(word))
        }
        Kind::List { normalize, .. } => {
            let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
            entries.map(normalize).collect::<Option<_>>().map(Value::List)
        }
        // `--auth-secret-file="$UNSET"` must not turn authentication off.
        Kind::Optional | Kind::Secret if text.is_empty() && name.starts_with("--") => {
            return Err(ConfigError::invalid(name, "empty", "given a value or left out"));
        }
        Kind::Optional if text.contains("PRIVATE KEY-----") => {
            let wanted = if setting.key.ends_with("_file") { "the path of a file" } else { "public" };
            return Err(ConfigError::invalid(name, "the text of a private key", wanted));
        }
        Kind::Optional => Some(Value::Text(text.to_owned())),
        Kind::Secret if text == REDACTED => {
            return Err(ConfigError::invalid(name, "the placeholder of --print-config", "the secret itself"));
        }
        Kind::Secret => Some(Value::Secret(Secret(text.to_owned().into()))),
        Kind::Text(_) => (!text.is_empty()).then(|| Value::Text(text.to_owned())),
    };
    value.ok_or_else(|| ConfigError::invalid(name, &format!("{text:?}"), &setting.allowed()))
}
