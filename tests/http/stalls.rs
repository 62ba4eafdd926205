//! What clients see while storage is stalled, and when they resend a request afterwards.

use comb_broker::config::Config;
use comb_broker::protocol::{RollbackReason, TransactionReply};
use comb_broker::queue::TransactionWork;
use testkit::Daemon;

use crate::harness::{Act, Client, output, scripted, usual};

const TRANSACTION: &str = "/api/v1/transaction";
const BODY: &str = r#"{"operations":[{"type":"push","items":[{"queue":"q","payload":1},
    {"queue":"q","payload":2,"transactionId":"a"}]}]}"#;

fn rollback() -> Act {
    let error = "the transaction rolled back".to_owned();
    output::<TransactionWork>(TransactionReply::RolledBack { reason: RollbackReason::Duplicate, error })
}

#[tokio::test]
async fn polls_fail_before_the_client_abandons_them() {
    assert!(Config::defaults().limits.request_seconds < 30, "the clients' timeout for other requests");
    let server = scripted(Config::defaults(), |_| Act::Hold).await;
    let send = async |method, path, body| server.client().await.request(method, path, body).await;
    let responses = tokio::join!(
        send("GET", "/api/v1/pop/queue/q?wait=true&timeout=10", ""),
        send("GET", "/api/v1/pop/queue/q?wait=false&timeout=10", ""),
        send("POST", "/api/v1/fetch", r#"{"entries":[{"queue":"q","offset":0}],"maxWaitMs":10}"#),
    );
    for response in <[_; 3]>::from(responses) {
        assert!(response.fault(503, "timeout").contains("within 4 s"));
    }
}

#[tokio::test]
async fn a_resend_gets_the_result_of_the_attempt_that_timed_out() {
    for commits in [true, false] {
        let mut config = Config::defaults();
        config.limits.request_seconds = 1;
        let mut first = Some(Act::Hold);
        let mut server = scripted(config, move |_| first.take().unwrap_or_else(rollback)).await;
        let mut client = server.client().await;
        client.post(TRANSACTION, BODY).await.fault(503, "timeout");
        let late = if commits { usual(&server.next().await) } else { rollback() };
        let slot = server.held().await;
        server.respond(slot, late);

        let different = client.post(TRANSACTION, BODY.replace('2', "3")).await.json();
        assert_eq!(different["success"], false);
        let resend = client.post(TRANSACTION, BODY).await.json();
        assert_eq!(resend["success"], commits, "{resend}");
        let generated = &resend["results"][0];
        assert_eq!(generated["transactionId"], generated["messageId"], "both are of the first attempt");
        let again = client.post(TRANSACTION, BODY).await.json();
        assert_eq!(again["success"], false, "one commit is reported once");
    }
}

#[tokio::test]
async fn an_unrecognized_resend_says_that_an_earlier_attempt_may_have_committed() {
    let daemon = Daemon::start(&[]);
    let send = async || Client::connect(daemon.address()).await.post(TRANSACTION, BODY).await.json();
    assert_eq!(send().await["success"], true);
    daemon.kill();
    daemon.restart();
    let resend = send().await;
    assert!(resend["error"].as_str().unwrap().contains("an earlier attempt may have committed"), "{resend}");
}
