//! Tells the deployment about writes that this daemon accepted before it found that it is replaced or outdated.

use std::time::Duration;

use comb_broker::config::TlsSettings;
use comb_broker::runtime::Handle;
use comb_storage::format::attribute::Activity;
use comb_storage::shards::Assignment;
use tokio::time::sleep;
use tracing::error;

use super::{INTERVAL_US, client, connect, read};
use crate::http::wire_time;

/// Repeats the report to the first shard that takes it. It returns only if it has to be called again.
pub(super) async fn announce(handle: &Handle, tls: Option<&TlsSettings>) {
    let own = handle.status().shard.membership();
    let Some(own) = own.filter(|own| matches!(own.activity, Activity::Outdated | Activity::Replaced)) else {
        return std::future::pending().await;
    };
    let (Assignment { shard, map }, pause) = (&*own.assignment, Duration::from_micros(INTERVAL_US));
    let Some(state) = read(handle).await else { return sleep(pause).await };
    let Some(since) = state.history.unconfirmed_since else { return std::future::pending().await };
    error!(
        "this daemon accepted writes after {}, which the deployment lacks; copy them with `combctl replay --since`",
        wire_time(since)
    );
    let Ok(client) = connect(&own.assignment, state.authorities, tls.cloned()).await else {
        return std::future::pending().await;
    };
    loop {
        for (to, other) in map.shards.iter().enumerate().filter(|(_, other)| !other.is_removed()) {
            let query = format!(
                "deployment={}&from={shard}&to={to}&version=0&straySince={}",
                map.deployment, since.0
            );
            if client::ask(&client, &other.urls, &query).await.is_ok() {
                break;
            }
        }
        sleep(pause).await;
    }
}
