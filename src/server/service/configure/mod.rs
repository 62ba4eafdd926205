//! Queue options: their JSON form, validation and warnings.

pub(crate) mod effect;
pub(crate) mod effective;
pub(crate) mod policies;
mod policy;
mod settings;
mod warnings;

use std::time::Duration;

use comb_broker::config::Limits;
use comb_broker::config::parse::duration_in;
use comb_broker::policies::CheckPartitionQuotas;
use comb_broker::protocol::{Configure, OptionsPatch, Patch};
use comb_broker::queue::{ChangeQueue, OwnChange, PreviewChange, QueueChange};
use comb_broker::revisions::Object as Revised;
use comb_broker::rules::{check_delay, check_retention};
use comb_broker::staging::task::Task;
use comb_broker::streams::{GATE_WARNING, LimitsStream};
use comb_storage::types::{QueueOptions, UNLIMITED};
pub(crate) use policy::delay_ms;
use serde_json::Value;
use serde_json::value::RawValue;
use tracing::warn;

use self::effect::{ValueChange, changes};
pub(crate) use self::settings::QueueSettings;
#[cfg(test)]
use self::settings::QueueSettingsPatch;
use self::warnings::warnings;
use super::error::clip;
use super::inflight::account::temporarily;
use super::json::schema::to_value;
use super::json::{Object, Text, envelope, parse};
use super::names::check_names;
use super::{Error, Service};

const NEEDS_KEY: &str = "encryptionEnabled needs a key; start combd with --encryption-key-file first";

envelope!(
    /// Creates a queue or changes its options.
    partial ConfigureRequest {
        /// The queue's name.
        "queue" queue: Text<'a> [required] => {"minLength": 1},
        /// A label by which pops can select queues.
        "namespace" namespace: &'a RawValue as Option<String>,
        /// A label by which pops can select queues.
        "task" task: &'a RawValue as Option<String>,
        /// `merge` (default) keeps the options that are not given, and `replace` resets them.
        "mode" mode: &'a RawValue as Option<String> => {"enum": ["merge", "replace"]},
        /// Options are also accepted at the top level of the body. An object such as `retryBackoff` is always
        /// replaced as a whole.
        "options" options: Option<Object> as Option<QueueSettingsPatch>,
    }
);

/// A change of a queue's options.
pub(crate) struct Configured {
    pub(crate) queue: String,
    pub(crate) change: QueueChange,
    pub(crate) warnings: Vec<String>,
}

impl Configured {
    /// A new queue is compared with the defaults.
    pub(crate) fn changes(&self) -> Vec<ValueChange> {
        let QueueChange { before, after, defaults, .. } = &self.change;
        let [from, to] =
            [before.as_ref().unwrap_or(defaults), after].map(|it| to_value(&QueueSettings::of(it)));
        changes(&from, &to)
    }

    /// The changes of the queue's own options, including those that a policy overrides.
    pub(crate) fn own_changes(&self) -> Vec<ValueChange> {
        let OwnChange { before, after, .. } = &self.change.own;
        changes(&to_value(&QueueSettings::of(before)), &to_value(&QueueSettings::of(after)))
    }
}

impl Service {
    /// Creates or changes the queue that a JSON document describes.
    pub(crate) async fn configure(&self, document: &[u8]) -> Result<Configured, Error> {
        let configured = self.decide_options(document, ChangeQueue).await?;
        if !configured.warnings.is_empty() {
            // The published clients do not show the response to their users.
            warn!(queue = configured.queue, "{}", configured.warnings.join(". "));
        }
        Ok(configured)
    }

    /// Returns what `configure` would do.
    pub(crate) async fn preview_configure(&self, document: &[u8]) -> Result<Configured, Error> {
        self.decide_options(document, PreviewChange).await
    }

    async fn decide_options<T: Task<Output = QueueChange>>(
        &self,
        document: &[u8],
        task: fn(Configure) -> T,
    ) -> Result<Configured, Error> {
        self.handle()?;
        let configure = read(document, &self.config.limits)?;
        let queue = configure.queue.clone();
        self.check_queue(&queue)?;
        self.check_key(&configure)?;
        let change = self.change(task(configure)).await?;
        let mut configured = self.with_warnings(queue, change).await?;
        if let count @ 1.. = configured.change.after.options.auto_partitions {
            let check = CheckPartitionQuotas::new([].into(), [(configured.queue.clone(), count)].into());
            configured.warnings.extend(self.run(check).await?);
        }
        Ok(configured)
    }

    /// The options that a configure request names.
    pub(crate) fn configured_object(&self, document: &[u8]) -> Result<Revised, Error> {
        let queue = read(document, &self.config.limits)?.queue;
        self.check_queue(&queue).map(|()| Revised::Options(queue))
    }

    /// Whether new messages of this queue are encrypted. The queue need not exist.
    pub(crate) fn encrypts(&self, queue: &str) -> bool {
        self.status.encryption.is_active() && self.status.encryption.applies_to(queue)
    }

    /// Rejects a request that turns encryption on while there is no key.
    fn check_key(&self, change: &Configure) -> Result<(), Error> {
        let turns_on = change.options.encryption_enabled == Patch::Set(true) && !self.encrypts(&change.queue);
        if turns_on && self.keys().is_empty() {
            Err(Error::bad_option("encryptionEnabled", NEEDS_KEY))
        } else {
            Ok(())
        }
    }

    async fn with_warnings(&self, queue: String, change: QueueChange) -> Result<Configured, Error> {
        let options = &change.after.options;
        let mut warnings = warnings(options);
        if options.sets_delivery_limit() && self.run(LimitsStream(queue.clone())).await? {
            warnings.push(GATE_WARNING.to_owned());
        }
        // Not an error, because the published clients send every option when they create a queue.
        warnings.extend(change.forced.iter().filter(|option| option.overrides_request).map(|option| {
            format!("{} is forced by policy {:?}, so the requested value is ignored while the policy applies; an admin can change the policy", option.name, option.policy)
        }));
        Ok(Configured { queue, change, warnings })
    }
}

fn read(document: &[u8], limits: &Limits) -> Result<Configure, Error> {
    temporarily(|| policy::check_nested(document, limits.json_depth, "configure"))??;
    // Read twice, so that a key that is there twice is refused and a wrong value is named in the options, too. Values are
    // parsed recursively, which serde_json bounds by itself at 128.
    let parts: ConfigureRequest<'_> = parse(document, limits.json_depth, "configure")?;
    let body: Object = parse(document, limits.json_depth, "configure")?;
    let Some(queue) = parts.queue else {
        return Err(Error::bad_body("bad configure body: queue is required"));
    };
    let queue = queue.as_str().to_owned();
    if queue.is_empty() {
        return Err(Error::bad_request("queue is empty"));
    }
    check_names(&queue, "", "", limits.name_bytes)?;
    let replace = match body.get("mode") {
        None | Some(Value::Null) => false,
        Some(Value::String(mode)) if mode == "merge" => false,
        Some(Value::String(mode)) if mode == "replace" => true,
        Some(other) => {
            let got = other.to_string();
            return Err(Error::bad_request(format!(
                "mode must be \"merge\" or \"replace\", got {}",
                clip(&got, 100)
            )));
        }
    };
    let fields = Fields { options: parts.options.flatten().unwrap_or_default(), top: body };
    fields.check_known()?;
    let mut configure = Configure {
        queue,
        namespace: fields.label("namespace")?,
        task: fields.label("task")?,
        options: fields.options(limits.lease_seconds_max)?,
        replace,
        is_checked: true,
    };
    // The published clients send `false` among their defaults, so a merge turns encryption off only if that is all it does.
    let alone = OptionsPatch { encryption_enabled: Patch::Set(false), ..OptionsPatch::default() };
    if !replace && configure.options.encryption_enabled == Patch::Set(false) && configure.options != alone {
        configure.options.encryption_enabled = Patch::Keep;
    }
    for (name, label) in [("namespace", &configure.namespace), ("task", &configure.task)] {
        if let Patch::Set(text) = label
            && text.len() as u64 > u64::from(limits.name_bytes)
        {
            return Err(Error::bad_option(
                name,
                format!(
                    "{name} has {} bytes, the limit is {} (limits.name_bytes)",
                    text.len(),
                    limits.name_bytes
                ),
            ));
        }
    }
    Ok(configure)
}

/// Parses the daemon's `queues.defaults`.
pub(crate) fn queue_defaults(value: &Value, limits: &Limits) -> Result<OptionsPatch, String> {
    let options = Object(value.as_object().cloned().unwrap_or_default().into_iter().collect());
    let defaults = Fields { options, top: Object::default() }.shared(limits).map_err(Error::into_text)?;
    let options = defaults.over(&QueueOptions::configured());
    check_retention(&defaults, &options).and_then(|()| check_delay(None, &options)).map(|()| defaults)
}

/// Logs the warnings that a configure request with these options would get.
pub(crate) fn warn_about_defaults(defaults: &OptionsPatch) {
    for warning in warnings(&defaults.over(&QueueOptions::configured())) {
        warn!("queues.defaults: {warning}");
    }
}

/// The unit of an option that is a duration, and its name.
fn time_unit(key: &str) -> Option<(Duration, &'static str)> {
    if matches!(key, "minPopWaitTime" | "retryDelay") {
        return Some((Duration::from_millis(1), "milliseconds"));
    }
    (key.ends_with("Seconds")
        || matches!(key, "leaseTime" | "delayedProcessing" | "windowBuffer" | "windowBufferMax" | "ttl"))
    .then_some((Duration::from_secs(1), "seconds"))
}

/// A JSON integer, or a duration with units converted to `unit`.
fn whole_units(value: &Value, unit: Duration) -> Option<i64> {
    match value.as_str().filter(|text| text.contains(char::is_alphabetic)) {
        Some(text) => duration_in(text, unit).ok()?.try_into().ok(),
        None => value.as_i64(),
    }
}

fn whole_number(key: &'static str, value: &Value) -> Result<i64, Error> {
    let Some((unit, name)) = time_unit(key) else {
        return value.as_i64().ok_or_else(|| wrong(key, value, "a whole number of 64 bits"));
    };
    let allowed = || format!("a whole number of {name}, as a number or a duration such as \"30s\"");
    whole_units(value, unit).ok_or_else(|| wrong(key, value, &allowed()))
}

fn in_range(key: &'static str, value: &Value, min: u32, max: u32) -> Result<u32, Error> {
    let number = whole_number(key, value)?;
    let valid = u32::try_from(number).ok().filter(|number| (min..=max).contains(number));
    valid.ok_or_else(|| wrong(key, &number.into(), &format!("a whole number from {min} to {max}")))
}

/// The fields of a body: those in `options` win over those at the top.
struct Fields {
    options: Object,
    top: Object,
}

impl Fields {
    /// Parses options that apply to many queues.
    fn shared(&self, limits: &Limits) -> Result<OptionsPatch, Error> {
        if self.get("namespace").or(self.get("task")).is_some() {
            return Err(Error::bad_request("namespace and task can only be set per queue"));
        }
        self.check_known()?;
        self.options(limits.lease_seconds_max)
    }

    /// An option that nobody here knows would silently not be in effect. Null is the default, which is what it has.
    fn check_known(&self) -> Result<(), Error> {
        let known = options_value("", "", &QueueOptions::configured());
        let top = self.top.0.iter().filter(|(key, _)| !["queue", "options", "mode"].contains(&key.as_str()));
        let known = known.as_object().into_iter().flat_map(|known| known.keys().map(String::as_str));
        let known: Vec<&str> = known.chain(policy::NAMES).collect();
        match top
            .chain(&self.options.0)
            .find(|(key, value)| !known.contains(&key.as_str()) && !value.is_null())
        {
            None => Ok(()),
            Some((key, _)) => Err(Error::bad_request(format!(
                "{} is not an option of a queue; the options are {}",
                clip(key, 100),
                known.join(", ")
            ))),
        }
    }

    fn get(&self, key: &str) -> Option<&Value> {
        self.options.get(key).or_else(|| self.top.get(key))
    }

    /// Namespace or task. At the top only a text that is not empty counts, because a client sends null there always.
    fn label(&self, key: &'static str) -> Result<Patch<String>, Error> {
        match (self.top.get(key), self.options.get(key)) {
            (Some(Value::String(text)), _) if !text.is_empty() => Ok(Patch::Set(text.clone())),
            (Some(other), _) if !other.is_null() && !other.is_string() => Err(wrong(key, other, "a string")),
            (_, None) => Ok(Patch::Keep),
            (_, Some(Value::Null)) => Ok(Patch::Reset),
            (_, Some(Value::String(text))) => Ok(Patch::Set(text.clone())),
            (_, Some(other)) => Err(wrong(key, other, "a string")),
        }
    }

    fn flag(&self, key: &'static str) -> Result<Patch<bool>, Error> {
        self.patch(key, |value| value.as_bool().ok_or_else(|| wrong(key, value, "true or false")))
    }

    fn number(&self, key: &'static str) -> Result<Patch<i64>, Error> {
        self.patch(key, |value| whole_number(key, value))
    }

    fn range(&self, key: &'static str, min: u32, max: u32) -> Result<Patch<u32>, Error> {
        self.patch(key, |value| in_range(key, value, min, max))
    }

    /// A number that is clamped to its range instead of being rejected. The response shows the result.
    fn clamped(&self, key: &'static str, max: u32) -> Result<Patch<u32>, Error> {
        self.patch(key, |value| Ok(whole_number(key, value)?.clamp(0, max.into()) as u32))
    }

    fn hold(&self) -> Result<Patch<String>, Error> {
        const KEY: &str = "retentionSinkHold";
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        self.patch(KEY, |value| match value.as_str() {
            Some(text) if text.len() <= 64 && text.bytes().all(is_allowed) => Ok(text.to_owned()),
            _ => Err(wrong(KEY, value, "at most 64 characters of A-Z a-z 0-9 . _ -")),
        })
    }

    fn options(&self, lease_max: u32) -> Result<OptionsPatch, Error> {
        // Signed 32 bits, which is what the published clients can read back.
        const SECONDS: u32 = i32::MAX as u32;
        let dedup_window_seconds = self.clamped("dedupWindowSeconds", SECONDS)?;
        // Elsewhere a negative limit often means none, whereas here it would turn deduplication off.
        if let Patch::Set(number @ ..0) = self.number("dedupWindowSeconds")? {
            return Err(wrong("dedupWindowSeconds", &number.into(), "a duration, or 0, which turns it off"));
        }
        Ok(OptionsPatch {
            lease_seconds: self.range("leaseTime", 1, lease_max)?,
            retry_limit: match self.get("retryLimit") {
                Some(Value::String(text)) if text.trim().eq_ignore_ascii_case("unlimited") => {
                    Patch::Set(UNLIMITED)
                }
                _ => self
                    .range("retryLimit", 0, SECONDS)
                    .map_err(|error| error.followed_by("; \"unlimited\" retries forever"))?,
            },
            dead_letter_queue: self.flag("deadLetterQueue")?,
            dlq_after_max_retries: self.flag("dlqAfterMaxRetries")?,
            delayed_processing_seconds: self.range("delayedProcessing", 0, SECONDS)?,
            window_buffer_seconds: self.range("windowBuffer", 0, SECONDS)?,
            dedup_window_seconds,
            retention_enabled: self.flag("retentionEnabled")?,
            retention_seconds: self.range("retentionSeconds", 0, SECONDS)?,
            completed_retention_seconds: self.range("completedRetentionSeconds", 0, SECONDS)?,
            max_wait_seconds: self.range("maxWaitTimeSeconds", 0, SECONDS)?,
            encryption_enabled: self.flag("encryptionEnabled")?,
            min_pop_wait_ms: self.clamped("minPopWaitTime", 60_000)?,
            priority: self.number("priority")?,
            retry_delay_ms: self.number("retryDelay")?,
            ttl_seconds: self.number("ttl")?,
            max_size: self.number("maxSize")?,
            retention_sink_hold: self.hold()?,
            retention_sink_hold_max_seconds: self.range("retentionSinkHoldMaxSeconds", 60, 31_536_000)?,
            ..self.added_options()?
        })
    }
}

fn wrong(key: &'static str, value: &Value, allowed: &str) -> Error {
    let value = value.to_string();
    Error::bad_option(key, format!("{key} is {}, it must be {allowed}", clip(&value, 100)))
}

/// A queue's options as responses show them. Those that Comb adds to the protocol appear only when they are in use.
#[must_use]
pub fn options_value(namespace: &str, task: &str, options: &QueueOptions) -> Value {
    to_value(&QueueSettings::new(namespace, task, options))
}
