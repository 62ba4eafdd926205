//! A RabbitMQ quorum queue, with asynchronous publisher confirms and prefetching consumers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use amqprs::callbacks::ChannelCallback;
use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicPublishArguments, BasicQosArguments, Channel,
    ConfirmSelectArguments, QueueDeclareArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::error::Error;
use amqprs::{Ack, BasicProperties, Cancel, CloseChannel, FieldTable, Nack, Return};
use serde_json::Value;
use tokio::sync::oneshot;

use crate::{Load, QUEUE, Result};

/// One connection and channel for each client.
async fn connect(load: &Load) -> Result<Vec<(Connection, Channel)>> {
    let mut clients = Vec::new();
    for _ in 0..load.clients {
        let connection =
            Connection::open(&OpenConnectionArguments::new("127.0.0.1", load.port, "guest", "guest")).await?;
        let channel = connection.open_channel(None).await?;
        let mut quorum = FieldTable::new();
        quorum.insert("x-queue-type".try_into()?, "quorum".into());
        channel
            .queue_declare(QueueDeclareArguments::durable_client_named(QUEUE).arguments(quorum).finish())
            .await?;
        clients.push((connection, channel));
    }
    Ok(clients)
}

/// The unconfirmed messages of a channel, by delivery tag. Dropping an entry fails the load.
#[derive(Clone, Default)]
struct Unconfirmed(Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>);

impl Unconfirmed {
    fn fail(&self, cause: impl std::fmt::Display) {
        eprintln!("RabbitMQ did not store a message: {cause}");
        self.0.lock().unwrap().clear();
    }
}

#[async_trait::async_trait]
impl ChannelCallback for Unconfirmed {
    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        let (mut waiting, last) = (self.0.lock().unwrap(), ack.delivery_tag());
        let first = waiting.keys().next().filter(|_| ack.mutiple()).map_or(last, |first| *first);
        for sender in (first..=last).filter_map(|tag| waiting.remove(&tag)) {
            let _ = sender.send(());
        }
    }

    async fn publish_nack(&mut self, _: &Channel, _: Nack) {
        self.fail("nack");
    }

    async fn publish_return(&mut self, _: &Channel, cause: Return, _: BasicProperties, _: Vec<u8>) {
        self.fail(cause);
    }

    async fn close(&mut self, _: &Channel, cause: CloseChannel) -> std::result::Result<(), Error> {
        self.fail(cause);
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> std::result::Result<(), Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> std::result::Result<bool, Error> {
        Ok(active)
    }
}

/// Publishes a batch, then waits for all its confirms.
pub(crate) async fn push(load: &'static Load) -> Result<Value> {
    let (clients, mut calls) = (connect(load).await?, Vec::new());
    for (_, channel) in &clients {
        let unconfirmed = Unconfirmed::default();
        channel.register_callback(unconfirmed.clone()).await?;
        channel.confirm_select(ConfirmSelectArguments::default()).await?;
        let last_tag = Arc::new(tokio::sync::Mutex::new(0));
        for (channel, unconfirmed, last_tag) in vec![(channel.clone(), unconfirmed, last_tag); load.tasks] {
            calls.push(async move || {
                let mut confirms = Vec::with_capacity(load.batch);
                for _ in 0..load.batch {
                    // Held until the message is queued, because the server numbers messages as they arrive.
                    let mut tag = last_tag.lock().await;
                    *tag += 1;
                    let (sender, confirm) = oneshot::channel();
                    unconfirmed.0.lock().unwrap().insert(*tag, sender);
                    confirms.push(confirm);
                    let persistent = BasicProperties::default().with_persistence(true).finish();
                    let route = BasicPublishArguments::new("", QUEUE).mandatory(true).finish();
                    channel.basic_publish(persistent, load.payload.get().into(), route).await?;
                }
                for confirm in confirms {
                    confirm.await?;
                }
                Ok(())
            });
        }
    }
    load.measure(calls).await
}

/// Each consumer prefetches one batch, and acknowledges it with one frame.
pub(crate) async fn drain(load: &'static Load) -> Result<Value> {
    let (clients, mut calls) = (connect(load).await?, Vec::new());
    for (_, channel) in &clients {
        channel.basic_qos(BasicQosArguments::new(0, load.batch.try_into()?, false)).await?;
        let (_, mut messages) = channel.basic_consume_rx(BasicConsumeArguments::new(QUEUE, "")).await?;
        let channel = channel.clone();
        calls.push(async move || {
            let mut tag = 0;
            for _ in 0..load.batch {
                let delivery = messages.recv().await.and_then(|message| message.deliver);
                tag = delivery.ok_or("the consumer was cancelled")?.delivery_tag();
            }
            Ok(channel.basic_ack(BasicAckArguments::new(tag, true)).await?)
        });
    }
    load.measure(calls).await
}
