//! Ephemeral queues. The client's own tests of them use a mock broker.

use queen_mq::ephemeral::is_queue_not_found;
use testkit::unique;

use super::Client;

#[tokio::test]
async fn the_client_decodes_every_ephemeral_response() {
    let (ephemeral, queue) = (Client::new().ephemeral(), unique("reply/to:"));
    ephemeral.configure(&queue, Default::default()).await.unwrap();
    ephemeral.push_many(&queue, [1, 2, 3]).partition("p").send().await.unwrap();
    let batch = ephemeral.pop(&queue).group("g").batch(2).wait(true).send().await.unwrap();
    let results = ephemeral.ack(&batch).await.unwrap();
    assert_eq!(results.iter().map(|result| result.outcome.as_str()).collect::<Vec<_>>(), ["acked"; 2]);
    assert_eq!(ephemeral.depth(&queue).await.unwrap()["pending"], 1);
    assert!(ephemeral.queues().await.unwrap().to_string().contains(&queue));
    assert_eq!(ephemeral.reset(&queue).await.unwrap(), 1);
    assert!(ephemeral.delete(&queue).await.unwrap().declared);
    assert!(is_queue_not_found(&ephemeral.depth(&queue).await.unwrap_err()));
}
