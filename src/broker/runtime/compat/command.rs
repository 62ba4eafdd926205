//! The commands and replies of the released API. New kinds of requests are added as tasks instead.

use crate::broker::protocol::evidence::{LedgerCall, LedgerReply};
use crate::broker::protocol::pop::{Pop, PopReply, PopTicket};
use crate::broker::protocol::{
    AckCall, AckVerdict, BrokerError, Configure, ConfigureReply, ExtendReply, GroupChange, GroupReply,
    PushGroup, PushVerdict, Reference, Transaction, TransactionReply,
};
use crate::broker::query::browse::message::Message;
use crate::broker::query::browse::{BrowseQuery, MessagePage};
use crate::broker::query::dead_letters::LetterFilter;
use crate::broker::query::dead_letters::list::{DeadLetterPage, DeadLetterQuery};
use crate::broker::query::reads::{Read, ReadReply};
use crate::broker::query::survey::{Survey, SurveyQuery};
use crate::broker::queue::dead_letters::removal::{Replay, Replayed};
use crate::broker::traces::{NamesPage, NamesWork, NewTrace, TracePage, TraceQuery};
use crate::types::{IdHash, LeaseId, PartitionId};

/// A request in the released command API.
#[derive(Debug)]
pub enum Command {
    /// Stores messages. The reply is `Reply::Push`.
    Push(Vec<PushGroup>),
    /// Claims messages. The reply is `Reply::Pop`.
    Pop(Pop),
    /// Cancels a parked pop or fetch whose client has disconnected. There is no reply.
    Gone(PopTicket),
    /// Returns claims that never reached the client, without counting a delivery attempt. There is no reply.
    Return {
        /// The lease that holds the claims.
        lease: LeaseId,
        /// If set, only the claims in these partitions are returned.
        only: Option<Vec<PartitionId>>,
    },
    /// Acknowledges messages. The reply is `Reply::Ack`.
    Ack(AckCall),
    /// Extends a lease. The reply is `Reply::Extend`.
    Extend {
        /// The lease to extend.
        lease: Reference<LeaseId>,
        /// The new duration in seconds from now, at least 1.
        seconds: u32,
    },
    /// Applies acks and pushes atomically. The reply is `Reply::Transaction`.
    Transaction(Transaction),
    /// Creates or changes a queue. The reply is `Reply::Configure`.
    Configure(Configure),
    /// Deletes a queue. The reply is `Reply::DeleteQueue`.
    DeleteQueue {
        /// The name of the queue.
        queue: String,
        /// Whether to abandon open operations under the queue's contracts. Otherwise they prevent the deletion.
        force: bool,
    },
    /// Lists dead letters. The reply is `Reply::DeadLetters`.
    DeadLetters(DeadLetterQuery),
    /// Removes dead letters. The reply is `Reply::LettersRemoved`.
    RemoveLetters(LetterFilter),
    /// Moves a dead letter back to a queue. The reply is `Reply::Replay`.
    Replay(Replay),
    /// Lists messages. The reply is `Reply::Messages`.
    Browse(BrowseQuery),
    /// Finds a message by its transaction id. The reply is `Reply::Message`.
    Message(PartitionId, IdHash),
    /// Changes a consumer group. The reply is `Reply::Group`.
    Group(GroupChange),
    /// Counts messages. The reply is `Reply::Survey`.
    Survey(SurveyQuery),
    /// Reads by offset or time, or lists changed partitions. The reply is `Reply::Read`.
    Read(Read),
    /// Stores a trace. The reply is `Reply::Trace`.
    Trace(NewTrace),
    /// Lists traces. The reply is `Reply::Traces`.
    Traces(TraceQuery),
    /// Lists the names of traces. The reply is `Reply::TraceNames`.
    TraceNames(NamesWork),
    /// Reads or changes contracts and operations. The reply is `Reply::Ledger`.
    Ledger(LedgerCall),
}

impl Command {
    /// The cost of the command for the storage thread, in messages. It is `u32::MAX` for all commands but pushes, acks
    /// and pops.
    #[must_use]
    pub fn work(&self) -> u32 {
        let messages = match self {
            Command::Push(groups) => groups.iter().map(|group| group.items.len()).sum(),
            Command::Ack(call) => call.items.len(),
            Command::Pop(_) => 1,
            _ => return u32::MAX,
        };
        u32::try_from(messages).unwrap_or(u32::MAX).max(1)
    }
}

/// The reply to a `Command`.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The result for each message, by push batch.
    Push(Vec<Vec<PushVerdict>>),
    /// The lease and the claimed messages.
    Pop(PopReply),
    /// The result for each ack.
    Ack(Vec<AckVerdict>),
    /// The result of extending a lease.
    Extend(ExtendReply),
    /// The result of a transaction.
    Transaction(TransactionReply),
    /// The queue after its configuration.
    Configure(ConfigureReply),
    /// Whether the queue existed.
    DeleteQueue(bool),
    /// A page of dead letters.
    DeadLetters(DeadLetterPage),
    /// The number of removed dead letters.
    LettersRemoved(u64),
    /// The result of replaying a dead letter.
    Replay(Replayed),
    /// A page of messages.
    Messages(MessagePage),
    /// The message, if it was found.
    Message(Option<Box<Message>>),
    /// The result of changing a consumer group.
    Group(GroupReply),
    /// The message counts.
    Survey(Box<Survey>),
    /// The result of a read.
    Read(ReadReply),
    /// The trace was stored.
    Trace,
    /// A page of traces.
    Traces(TracePage),
    /// A page of trace names.
    TraceNames(NamesPage),
    /// The result of a request about contracts or operations.
    Ledger(LedgerReply),
    /// The command was not executed, or its outcome is unknown.
    Failed(BrokerError),
}
