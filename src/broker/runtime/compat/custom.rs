//! Turns tasks back into commands, for a program that passes its own channel to `Handle::new` and serves it itself.

use std::pin::Pin;

use tokio::sync::oneshot;

use super::channel::Request;
use super::command::{Command, Reply};
use crate::broker::delivery::ack::{AckSet, AckWork};
use crate::broker::delivery::contracts::PutContract;
use crate::broker::delivery::controls::ControlledSteps;
use crate::broker::delivery::groups::GroupWork;
use crate::broker::delivery::tasks::{CancelPoll, ExtendLease, ReturnLease};
use crate::broker::evidence::admit::AdmitVersioned;
use crate::broker::evidence::attempts::RepeatAttempts;
use crate::broker::evidence::perform::TakeSteps;
use crate::broker::evidence::request::{Action, AnyStep, Outcome};
use crate::broker::evidence::tasks::{DeleteContract, ListOperations, NoteDiffering, ReadOperation};
use crate::broker::protocol::evidence::{ContractQuery, LedgerCall, LedgerReply, StepRequest};
use crate::broker::protocol::{BrokerError, Transaction};
use crate::broker::query::browse::BrowseWork;
use crate::broker::query::browse::message::MessageWork;
use crate::broker::query::dead_letters::list::{DeadLetterQuery, ListWork};
use crate::broker::query::reads::{Read, ReadReply, changed, fetch, times};
use crate::broker::query::survey_slice::TakeSurvey;
use crate::broker::queue::dead_letters::bulk::{ReplayLetters, ReplayScope};
use crate::broker::queue::dead_letters::removal::RemovalWork;
use crate::broker::queue::push::PushWork;
use crate::broker::queue::tasks::{ChangeQueue, ConfigureQueue, DeleteQueue, ReadPolicy};
use crate::broker::queue::transaction::TransactionWork;
use crate::broker::runtime::handle::Handle;
use crate::broker::runtime::handle::polls::PopTask;
use crate::broker::runtime::task_queue::{QueuedTask, no_storage};
use crate::broker::staging::task::{Call, Responder};
use crate::broker::traces::{NamesWork, NewTrace, TraceQuery};

/// A future that waits for the reply to a command, and passes it on as the result of the original task.
pub(in crate::broker::runtime) type Forwarded = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

impl Handle {
    /// Sends a task as the equivalent command. Fails if the task has an identity, or options that commands cannot
    /// express.
    pub(in crate::broker::runtime) fn forward(&self, entry: QueuedTask) -> Result<Forwarded, BrokerError> {
        let mut call = entry.task;
        if let Some((_, Some(caller))) = Call::<ReadPolicy>::of(&mut call).and_then(Call::take) {
            return Ok(Box::pin(async { caller.send(Ok(Default::default())) }));
        }
        if let Some((_, Some(caller))) = Call::<RepeatAttempts>::of(&mut call).and_then(Call::take) {
            return Ok(Box::pin(async { caller.send(Ok(())) }));
        }
        let handle = self.clone();
        macro_rules! pairs {
            ($task:ident; $($type:ty $(where $fits:expr)? => $command:expr, $reply:pat => $output:expr;)*) => {$(
                if let Some(($task, caller)) = Call::<$type>::of(&mut call).and_then(Call::take)
                    && entry.identity.is_none() $(&& $fits)?
                {
                    return self.exchange($command, caller, move |reply| if let Some($reply) = Some(reply) { Some($output) } else { None });
                }
            )*};
        }
        pairs! { task;
            PushWork => Command::Push(task.batches), Reply::Push(out) => out;
            PopTask => Command::Pop(task.0), Reply::Pop(out) => handle.delivery(out);
            CancelPoll => Command::Gone(task.0), _none => ();
            ReturnLease => Command::Return { lease: task.0, only: task.1 }, _none => ();
            AckWork where has_no_delays(&task.sets) => Command::Ack(task.call), Reply::Ack(out) => out;
            ExtendLease => Command::Extend { lease: task.0, seconds: task.1 }, Reply::Extend(out) => out;
            TransactionWork where has_no_delays(&task.ack_groups)
                => Command::Transaction(Transaction { steps: released_steps(task.steps)?, ..task.transaction }),
                Reply::Transaction(out) => out;
            ConfigureQueue where task.1 == Default::default() => Command::Configure(task.0),
                Reply::Configure(out) => (out, Default::default());
            ChangeQueue where task.1 == Default::default() => Command::Configure(task.0), Reply::Configure(out) => out.into();
            DeleteQueue => Command::DeleteQueue { queue: task.queue, force: task.force }, Reply::DeleteQueue(out) => out;
            GroupWork => Command::Group(task.change), Reply::Group(out) => out;
            TakeSurvey => Command::Survey(task.0.query), Reply::Survey(out) => (*out).into();
            NewTrace => Command::Trace(task), Reply::Trace => ();
            TraceQuery => Command::Traces(task), Reply::Traces(out) => out;
            NamesWork => Command::TraceNames(task), Reply::TraceNames(out) => out;
            fetch::FetchWork => Command::Read(Read::Fetch(task.fetch)), Reply::Read(ReadReply::Fetch(out)) => out;
            times::TimesWork => Command::Read(Read::Times(task.queries)), Reply::Read(ReadReply::Times(out)) => out;
            changed::ChangedWork => Command::Read(Read::Changed(task.query)), Reply::Read(ReadReply::Changed(out)) => out;
            ListWork => Command::DeadLetters(DeadLetterQuery { filter: task.walk.filter, limit: task.limit as u32, offset: task.offset }),
                Reply::DeadLetters(out) => out;
            RemovalWork => Command::RemoveLetters(task.walk.filter), Reply::LettersRemoved(out) => out;
            ReplayLetters where task.scope == ReplayScope::Queue && task.replays.len() == 1
                => Command::Replay({ task.replays }.remove(0)), Reply::Replay(out) => vec![Ok(out)];
            BrowseWork => Command::Browse(task.query), Reply::Messages(out) => out;
            MessageWork => Command::Message(task.partition, task.hash), Reply::Message(out) => out.map(|found| *found);
            PutContract where task.additions == Default::default() && task.start == Default::default()
                => Command::Ledger(LedgerCall::PutContract { queue: task.queue, group: task.group, contract: task.contract.into() }),
                Reply::Ledger(LedgerReply::Contract(out)) => out.map(|view| (*view, Default::default()));
            ContractQuery => Command::Ledger(LedgerCall::Contracts(task)), Reply::Ledger(LedgerReply::Contracts(out)) => out;
            DeleteContract => Command::Ledger(LedgerCall::DeleteContract { queue: task.queue, group: task.group }),
                Reply::Ledger(LedgerReply::ContractDeleted(out)) => out;
            AdmitVersioned where task.details.is_empty() => Command::Ledger(LedgerCall::Admit(task.admit)),
                Reply::Ledger(LedgerReply::Admitted(out)) => out.map(|admitted| (admitted, Vec::new()));
            ControlledSteps => Command::Ledger(LedgerCall::Steps(released_steps(task.0.steps)?)),
                Reply::Ledger(LedgerReply::Steps(out)) => (out.into_iter().map(Outcome::from).collect(), Vec::new());
            TakeSteps => Command::Ledger(LedgerCall::Steps(released_steps(task.steps)?)),
                Reply::Ledger(LedgerReply::Steps(out)) => out.into_iter().map(Outcome::from).collect();
            ReadOperation => Command::Ledger(LedgerCall::Operation(task.0)),
                Reply::Ledger(LedgerReply::Operation(out)) => out.map(|found| *found);
            ListOperations => Command::Ledger(LedgerCall::Operations(task.0)), Reply::Ledger(LedgerReply::Operations(out)) => out;
            NoteDiffering => Command::Ledger(LedgerCall::Differing(task.0)), Reply::Ledger(LedgerReply::Noted) => ();
        }
        Err(no_storage())
    }

    fn exchange<T: Send + 'static>(
        &self,
        command: Command,
        caller: Option<Responder<T>>,
        output: impl FnOnce(Reply) -> Option<T> + Send + Sync + 'static,
    ) -> Result<Forwarded, BrokerError> {
        let (slot, answer) = oneshot::channel();
        self.send(Request { command, reply: caller.is_some().then_some(slot) })?;
        Ok(Box::pin(async move {
            let (Ok(answer), Some(caller)) = (answer.await, caller) else { return };
            let (reply, guard) = answer.split();
            guard.delivered(); // A pop's result gets a new guard in `output`.
            let result = match reply {
                Reply::Failed(error) => Err(error),
                reply => output(reply).ok_or_else(|| {
                    BrokerError::OutcomeUnknown("received the reply of another command".into())
                }),
            };
            caller.send(result.map_err(Into::into));
        }))
    }
}

fn has_no_delays(groups: &[AckSet]) -> bool {
    groups.iter().all(|group| group.retry_after_ms.is_none())
}

fn released_steps(steps: Vec<AnyStep>) -> Result<Vec<StepRequest>, BrokerError> {
    let released = |any: AnyStep| match (
        any.action,
        any.attempt_seconds,
        any.lookup,
        any.requires_local_commit || any.requires_failure_step,
    ) {
        (Action::Transition(step), None, None, false) => {
            Ok(StepRequest { operation: any.operation, step, owner: any.owner })
        }
        _ => Err(no_storage()),
    };
    steps.into_iter().map(released).collect()
}
