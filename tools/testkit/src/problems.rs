//! Checks that a problem appears in every view of the daemon.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::api::Api;

fn find(list: &Value, code: &str) -> Option<Value> {
    list["problems"].as_array()?.iter().find(|problem| problem["code"] == code).cloned()
}

/// The views that list problems. The console and `combctl status` show the first, and the alerts use the last.
pub const VIEWS: [&str; 3] = ["/api/v1/status/problems", "/health", "/metrics/prometheus"];

/// Given the bodies of [`VIEWS`], the problem if all of them show it, null if none does, and otherwise `None`.
pub fn agreed([list, health, metrics]: &[String; 3], code: &str) -> Option<Value> {
    let row = find(&serde_json::from_str(list).ok()?, code);
    let in_health = find(&serde_json::from_str(health).ok()?, code);
    let series = format!("queen_problems{{code=\"{code}\",");
    let metric = metrics.lines().find(|line| line.starts_with(&series) && !line.ends_with(" 0.0"));
    match (row, in_health, metric) {
        (None, None, None) => metrics.contains(&series).then_some(Value::Null),
        (Some(row), Some(in_health), Some(metric)) => {
            assert!(metric.contains(&format!("severity={}", row["severity"])), "{metric}");
            assert_eq!(row["severity"], in_health["severity"]);
            for field in ["cause", "remedy", "runbook"] {
                assert!([&row, &in_health].iter().all(|it| !it[field].as_str().unwrap().is_empty()), "{row}");
            }
            Some(row)
        }
        _ => None,
    }
}

async fn wait(api: &Api, code: &str, is_listed: bool) -> Value {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let mut bodies: [String; 3] = Default::default();
        for (body, path) in bodies.iter_mut().zip(VIEWS) {
            *body = api.try_get(path).await.map(|response| response.text).unwrap_or_default();
        }
        if let Some(row) = agreed(&bodies, code).filter(|row| row.is_object() == is_listed) {
            return row;
        }
        assert!(
            Instant::now() < deadline,
            "{code} should be listed: {is_listed}\n{}\n{}",
            bodies[0],
            bodies[1]
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until every view shows a problem, and returns it.
pub async fn expect(api: &Api, code: &str) -> Value {
    wait(api, code, true).await
}

/// Waits until no view shows a problem.
pub async fn expect_none(api: &Api, code: &str) {
    wait(api, code, false).await;
}
