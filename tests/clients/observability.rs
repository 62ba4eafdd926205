//! What the client's `admin()` shows of the daemon over time.

use serde_json::Value;
use testkit::unique;

use super::Client;

#[tokio::test]
async fn admin_shows_activity_and_series() {
    let client = Client::new();
    let queue = unique("watched");
    client.put(&queue, &["m1", "m2"]).await;
    let messages = client.take(&queue, Some("g"), 10).await;
    assert!(client.ack_all(&messages).await.unwrap().iter().all(|verdict| verdict.success));
    let admin = client.admin();
    let of_queue = [("queue", queue.clone())];

    let status = admin.status(&of_queue).await.unwrap();
    for key in ["bucketMinutes", "pointCount", "statsAge"] {
        assert!(status[key].is_i64(), "{key}: {status}");
    }
    let sum = |series: &Value, key: &str| -> u64 {
        series.as_array().unwrap().iter().map(|point| point[key].as_u64().unwrap()).sum()
    };
    assert_eq!(
        (sum(&status["throughput"], "pushMessages"), status["workers"].is_array()),
        (2, true),
        "{status}"
    );
    let analytics = admin.analytics(&of_queue).await.unwrap();
    assert_eq!((sum(&analytics["dataPoints"], "messages"), analytics["from"].is_string()), (2, true));
    let system = admin.system_metrics(&[]).await.unwrap();
    assert!(system["replicas"][0]["timeSeries"].is_array(), "{system}");
    let workers = admin.worker_metrics(&of_queue).await.unwrap();
    assert_eq!(workers["summary"]["processedMessages"], 2, "{workers}");
    let metrics: Value = serde_json::from_str(&admin.metrics().await.unwrap()).unwrap();
    for key in ["cpu", "memory", "messages", "requests", "uptime"] {
        assert!(!metrics[key].is_null(), "{key}: {metrics}");
    }
    assert!(admin.refresh_consumer_stats().await.is_ok());
    assert_eq!(admin.health().await.unwrap()["status"], "healthy");
    assert!(admin.overview().await.unwrap()["throughput"]["ingestedPerSecond"].as_f64().unwrap() > 0.0);
}
