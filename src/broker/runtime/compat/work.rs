//! A command in progress. It keeps its progress while it waits, and continues against the state as it is then.

use super::command::{Command, Reply};
use crate::broker::delivery::ack::AckWork;
use crate::broker::delivery::groups::GroupWork;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::protocol::evidence::{Admitted, LedgerCall, OperationPage};
use crate::broker::protocol::step::Block;
use crate::broker::query::browse::BrowseWork;
use crate::broker::query::browse::message::MessageWork;
use crate::broker::query::dead_letters::list::ListWork;
use crate::broker::query::reads::ReadWork;
use crate::broker::query::survey::SurveyWork;
use crate::broker::queue::dead_letters::removal::RemovalWork;
use crate::broker::queue::push::PushWork;
use crate::broker::queue::transaction::TransactionWork;
use crate::broker::staging::task::{LIGHT_ITEMS, Task};
use crate::broker::state::cursors::CursorKey;
use crate::types::Offset;

/// How far a command got.
#[derive(Debug)]
pub enum Step {
    /// Done; the answer waits for durability.
    Done(Reply),
    /// Done, and nobody waits.
    Silent,
    /// A pop was parked; its answer comes through `Core::answers`. Or a fetch; it goes on through `Core::resumed`.
    Parked,
    /// Waits; call again with the same work.
    Blocked(Block),
}

/// A command being carried out.
#[derive(Debug)]
pub enum Work {
    /// A push.
    Push(PushWork),
    /// An ack call.
    Ack(AckWork),
    /// A transaction.
    Transaction(TransactionWork),
    /// A change of a consumer group.
    Group(GroupWork),
    /// A count of what there is.
    Survey(Box<SurveyWork>),
    /// A read by offset or time, or of what changed.
    Read(Box<ReadWork>),
    /// A list of dead letters.
    Letters(Box<ListWork>),
    /// A removal of dead letters.
    Removal(Box<RemovalWork>),
    /// A call about contracts and operations.
    Ledger(Box<LedgerWork>),
    /// A message of a contracted group is to go to the lane.
    Park(CursorKey, Offset),
    /// A page of messages.
    Browse(Box<BrowseWork>),
    /// A search for a message.
    Message(Box<MessageWork>),
    /// Anything that is done in one step.
    Plain(Command),
}

impl Work {
    /// Work for a command.
    #[must_use]
    pub fn new(command: Command) -> Work {
        match command {
            Command::Push(groups) => Work::Push(PushWork::new(groups)),
            Command::Ack(call) => Work::Ack(AckWork::new(call)),
            Command::Transaction(transaction) => Work::Transaction(TransactionWork::new(transaction)),
            Command::Group(change) => Work::Group(GroupWork::new(change)),
            Command::Survey(query) => Work::Survey(Box::new(SurveyWork::new(query))),
            Command::Read(read) => Work::Read(Box::new(ReadWork::new(read))),
            Command::DeadLetters(query) => Work::Letters(Box::new(ListWork::new(query))),
            Command::RemoveLetters(filter) => Work::Removal(Box::new(RemovalWork::new(filter))),
            Command::Ledger(call) => Work::Ledger(Box::new(LedgerWork::new(call))),
            Command::Browse(query) => Work::Browse(Box::new(BrowseWork::new(query))),
            Command::Message(partition, hash) => Work::Message(Box::new(MessageWork::new(partition, hash))),
            other => Work::Plain(other),
        }
    }

    /// Whether its memory may be kept for the moment until it is answered. What is large goes at once.
    #[must_use]
    pub fn is_light(&self) -> bool {
        match self {
            Work::Push(work) => work.is_light(),
            Work::Ack(work) => work.is_light(),
            Work::Ledger(work) => match &work.call {
                LedgerCall::Admit(admit) => admit.messages.len() <= LIGHT_ITEMS,
                LedgerCall::Steps(steps) => steps.len() <= LIGHT_ITEMS,
                _ => true,
            },
            _ => false,
        }
    }

    /// Whether it only looks. Whoever wants something done goes first.
    #[must_use]
    pub fn only_looks(&self) -> bool {
        matches!(self, Work::Survey(_) | Work::Letters(_) | Work::Browse(_) | Work::Message(_))
    }
}

/// A call about the ledger, and its progress.
#[derive(Debug)]
pub struct LedgerWork {
    pub(super) call: LedgerCall,
    pub(super) admitted: Vec<Admitted>,
    pub(super) steps: Option<TakeSteps>,
    pub(super) page: OperationPage,
}

impl LedgerWork {
    /// Work for a call.
    #[must_use]
    pub fn new(call: LedgerCall) -> LedgerWork {
        LedgerWork { call, admitted: Vec::new(), steps: None, page: OperationPage::default() }
    }
}
