//! NATS JetStream, with asynchronous publishes, atomic batches and a pull consumer.

use std::time::Duration;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, Context, stream};
use futures_util::StreamExt;
use serde_json::Value;

use crate::{Load, QUEUE, Result};

async fn connect(load: &Load) -> Result<Context> {
    let mut context = jetstream::new(async_nats::connect(format!("nats://127.0.0.1:{}", load.port)).await?);
    context.set_timeout(Duration::from_secs(60));
    Ok(context)
}

/// A batch is an atomic publish, because the server fsyncs pipelined messages one by one.
async fn publish(context: &Context, load: &'static Load) -> Result<()> {
    let payload = || load.payload.get().into();
    if load.batch == 1 {
        context.publish(QUEUE, payload()).await?.await?;
        return Ok(());
    }
    let client = context.client();
    let id = client.new_inbox();
    for sequence in 1..=load.batch {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", sequence.to_string());
        if sequence < load.batch {
            client.publish_with_headers(QUEUE, headers, payload()).await?;
        } else {
            headers.insert("Nats-Batch-Commit", "1");
            context.publish_with_headers(QUEUE, headers, payload()).await?.await?;
        }
    }
    Ok(())
}

pub(crate) async fn push(load: &'static Load) -> Result<Value> {
    let config = stream::Config { allow_atomic_publish: true, ..QUEUE.into() };
    connect(load).await?.get_or_create_stream(config).await?;
    let mut calls = Vec::new();
    for _ in 0..load.clients {
        for context in vec![connect(load).await?; load.tasks] {
            calls.push(async move || publish(&context, load).await);
        }
    }
    load.measure(calls).await
}

/// Reads the stream from its start with a new durable consumer. Acks get no response.
pub(crate) async fn drain(load: &'static Load) -> Result<Value> {
    let stream = connect(load).await?.get_stream(QUEUE).await?;
    let config =
        pull::Config { durable_name: Some(QUEUE.into()), max_ack_pending: 1_000_000, ..Default::default() };
    stream.create_consumer(config).await?;
    let mut calls = Vec::new();
    for _ in 0..load.clients {
        let context = connect(load).await?;
        let consumer: PullConsumer = context.get_consumer_from_stream(QUEUE, QUEUE).await?;
        let client = context.client();
        // `fetch` would subscribe again for every batch.
        let inbox = async_nats::Subject::from(client.new_inbox());
        let mut messages = client.subscribe(inbox.clone()).await?;
        calls.push(async move || {
            consumer
                .request_batch(pull::BatchConfig { batch: load.batch, ..Default::default() }, inbox.clone())
                .await?;
            for _ in 0..load.batch {
                let ack =
                    messages.next().await.and_then(|message| message.reply).ok_or("a pull ended early")?;
                client.publish(ack, "".into()).await?;
            }
            Ok(())
        });
    }
    let figures = load.measure(calls).await?;
    stream.delete_consumer(QUEUE).await?;
    Ok(figures)
}
