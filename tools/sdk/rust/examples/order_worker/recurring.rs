//! Builds a schedule from the settings of a scenario.

use std::time::Duration;

use comb_worker::{CatchUp, Headers, Schedule};
use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    cron: Option<String>,
    every: f64,
    timezone: Option<String>,
    name: Option<String>,
    data: Option<Value>,
    headers: Headers,
    partition: Option<String>,
    catch_up: String,
    skip_if_unfinished: bool,
}

impl From<Settings> for Schedule {
    fn from(settings: Settings) -> Schedule {
        let every = || Schedule::every(Duration::from_secs_f64(settings.every));
        let mut schedule = settings.cron.map_or_else(every, Schedule::cron);
        schedule = settings.timezone.into_iter().fold(schedule, Schedule::timezone);
        schedule = settings.name.into_iter().fold(schedule, Schedule::name);
        schedule = settings.data.into_iter().fold(schedule, Schedule::data);
        schedule = settings.partition.into_iter().fold(schedule, Schedule::partition);
        for (name, value) in settings.headers {
            schedule = schedule.header(name, value);
        }
        if settings.skip_if_unfinished {
            schedule = schedule.skip_if_unfinished();
        }
        match settings.catch_up.as_str() {
            "all" => schedule.catch_up(CatchUp::All),
            "none" => schedule.catch_up(CatchUp::None),
            _ => schedule,
        }
    }
}
