//! Tasks: every request to the storage thread is one (`docs/adr/0063`).
//!
//! A feature implements [`Task`], and a caller passes it to `Handle::run`. The storage thread releases its result once
//! everything staged before it is durable.

use std::any::Any;

use tokio::sync::oneshot;

use super::Staging;
use super::feature::{Slots, Uses};
use crate::protocol::BrokerError;
use crate::protocol::step::{Interrupt, Wait};

/// Work for the storage thread.
pub trait Task: Send + 'static {
    /// The result. A task with errors of its own uses a `Result`.
    type Output: Send + 'static;

    /// The features that it needs; see [`Uses`].
    type Uses<'a>: Uses<'a>;

    /// A read-only task has low priority for index lookups and is cancelled when its caller goes away.
    const READ_ONLY: bool = false;

    /// Does a bounded amount of work. After `Interrupt::Blocked` it is called again, and the state may have changed.
    fn step(&mut self, cx: &mut Staging<'_>, uses: Self::Uses<'_>) -> Result<Self::Output, Interrupt>;

    /// Ends `Interrupt::Parked` with the value given to `Staging::wake`. `Wait::Yield` schedules another step.
    fn wake(&mut self, _wakeup: Wakeup) -> Result<Self::Output, Interrupt> {
        Err(Wait::Yield.into())
    }

    /// When the caller gets this result.
    fn release(_output: &Self::Output) -> Release {
        Release::Durable
    }

    /// Its cost in messages. Cheap tasks share a wake-up of the storage thread; `usize::MAX` wakes it at once.
    fn weight(&self) -> usize {
        1
    }

    /// The background work that a producer's request causes. Tasks with 0 are never delayed (`docs/adr/0095`).
    fn push_cost(&self) -> u64 {
        0
    }

    /// Whether it may start before tasks that were queued earlier.
    fn is_quick(&self) -> bool {
        false
    }

    /// Whether the finished task is small enough to return to its caller's thread, where freeing it is cheaper.
    fn is_light(&self) -> bool {
        false
    }

    /// Keeps the buffers of a light task for reuse.
    fn recycle(&mut self) {}
}

/// Maximum items of a light task.
pub(crate) const LIGHT_ITEMS: usize = 1000;

/// Implements [`Task`] for types whose step is one expression:
/// `impl Task for Type => Output { |task, cx, features| step; items }`.
macro_rules! tasks {
    ($(impl Task for $task:ty => $output:ty {
        |$this:pat_param, $cx:ident $(, $name:ident: $feature:ty)*| $step:expr; $($item:tt)*
    })*) => {$(
        #[allow(unused_parens, reason = "one feature is not a tuple")]
        impl $crate::staging::task::Task for $task {
            type Output = $output;
            type Uses<'a> = ($(&'a mut $feature),*);

            fn step(
                &mut self,
                $cx: &mut $crate::staging::Staging<'_>,
                ($($name),*): Self::Uses<'_>,
            ) -> Result<$output, $crate::protocol::step::Interrupt> {
                let $this = self;
                $step
            }

            $($item)*
        }
    )*};
}

pub(crate) use tasks;

/// What a feature tells a task that it has parked.
pub type Wakeup = Box<dyn Any + Send>;

/// When a result goes to its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// When everything staged so far is durable.
    Durable,
    /// At once, because it promises the client nothing.
    Now,
    /// Like `Now`, and the open commit waits briefly for the caller's next task.
    NowAndHold,
    /// There is no caller.
    Never,
}

/// How far a task got.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Blocked(Wait),
    Parked,
    Done(Release),
    Failed(Release),
}

impl Progress {
    /// Classifies the outcome of a step, and stores it in `result` if it is final.
    fn of<T>(
        outcome: Result<T, Interrupt>,
        has_caller: bool,
        release: impl FnOnce(&T) -> Release,
        result: &mut Option<Result<T, BrokerError>>,
    ) -> Progress {
        let outcome = match outcome {
            Ok(output) => Ok(output),
            Err(Interrupt::Failed(error)) => Err(error),
            Err(Interrupt::Blocked(block)) => return Progress::Blocked(block),
            Err(Interrupt::Parked) => return Progress::Parked,
        };
        match result.insert(outcome) {
            _ if !has_caller => Progress::Done(Release::Never),
            Ok(output) => Progress::Done(release(output)),
            // A full disk may not accept the commit that this error would otherwise wait for.
            Err(error) if error.is_storage_full() => Progress::Failed(Release::Now),
            Err(_) => Progress::Failed(Release::Durable),
        }
    }
}

/// The output of any task. It is boxed so that all tasks share the code of the channel, and of waiting for it.
pub type AnyOutput = Box<dyn Any + Send>;

/// The result of any task.
pub(crate) type AnyResult = Result<AnyOutput, BrokerError>;

/// Restores the type of a result. `T` must be the output type of its task.
pub fn typed<T: 'static, E>(result: Result<AnyOutput, E>) -> Result<T, E> {
    result.map(|output| *output.downcast().expect("the output has the type of its task"))
}

/// The sending end of the channel for a result.
pub struct Responder(oneshot::Sender<AnyResult>);

impl Responder {
    /// Sends the result to the caller. An output must have the output type of the task.
    #[inline(never)]
    pub fn send(self, result: Result<AnyOutput, BrokerError>) {
        drop(self.0.send(result));
    }
}

/// A task that is ready to be queued, with the receiving end of the channel for its result.
pub struct Prepared {
    pub(crate) task: AnyTask,
    pub(crate) weight: usize,
    pub(crate) result: oneshot::Receiver<AnyResult>,
}

impl Prepared {
    pub fn new<T: Task>(task: T) -> Prepared {
        let (weight, (sender, result)) = (task.weight(), oneshot::channel());
        Prepared { task: Call::boxed(task, Some(sender)), weight, result }
    }
}

/// Tells a caller something before the commit. It must promise the client nothing.
pub(crate) type Notice<T> = oneshot::Sender<T>;

/// A task, its result and the channel for it.
pub(crate) struct Call<T: Task> {
    /// `None` after `shed`.
    task: Option<T>,
    result: Option<Result<T::Output, BrokerError>>,
    caller: Option<Responder>,
}

impl<T: Task> Call<T> {
    pub(crate) fn boxed(task: T, caller: Option<oneshot::Sender<AnyResult>>) -> AnyTask {
        Box::new(Call { task: Some(task), result: None, caller: caller.map(Responder) })
    }
}

#[cfg(feature = "sim")]
thread_local! {
    /// The task types that have run on this thread, while the simulator records them.
    pub(crate) static STEPPED: std::cell::RefCell<Option<std::collections::BTreeSet<&'static str>>> =
        const { std::cell::RefCell::new(None) };
}

/// A call of any task.
pub(crate) type AnyTask = Box<dyn ErasedCall>;

/// A [`Call`] without its types.
pub(crate) trait ErasedCall: Send {
    fn step(&mut self, cx: &mut Staging<'_>, slots: &mut Slots<'_>) -> Progress;
    fn wake(&mut self, wakeup: Wakeup) -> Progress;
    /// Replaces the result, if there is one.
    fn fail(&mut self, error: BrokerError) -> Progress;
    /// The name for the log.
    fn name(&self) -> &'static str;
    fn is_read_only(&self) -> bool;
    fn is_quick(&self) -> bool;
    fn push_cost(&self) -> u64;
    /// Whether a failure would reach nobody.
    fn is_background(&self) -> bool;
    /// Frees the finished task while its result waits.
    fn shed(&mut self, keeps_light: bool);
    /// Sends the result to the caller.
    fn complete(self: Box<Self>);
    /// Separates a task that has not run from the channel for its result.
    fn into_parts(self: Box<Self>) -> (Box<dyn Any + Send>, Option<Responder>);
}

impl<T: Task> ErasedCall for Call<T> {
    fn step(&mut self, cx: &mut Staging<'_>, slots: &mut Slots<'_>) -> Progress {
        let is_cancelled = T::READ_ONLY && self.caller.as_ref().is_none_or(|caller| caller.0.is_closed());
        let (Some(task), false) = (&mut self.task, is_cancelled) else {
            return Progress::Done(Release::Never);
        };
        #[cfg(feature = "sim")]
        STEPPED.with_borrow_mut(|names| names.as_mut().map(|names| names.insert(std::any::type_name::<T>())));
        let outcome = task.step(cx, Uses::take(slots));
        Progress::of(outcome, self.caller.is_some(), T::release, &mut self.result)
    }

    fn wake(&mut self, wakeup: Wakeup) -> Progress {
        let outcome = self.task.as_mut().expect("a parked task is not finished").wake(wakeup);
        Progress::of(outcome, self.caller.is_some(), T::release, &mut self.result)
    }

    fn fail(&mut self, error: BrokerError) -> Progress {
        Progress::of(Err(Interrupt::Failed(error)), self.caller.is_some(), T::release, &mut self.result)
    }

    fn name(&self) -> &'static str {
        std::any::type_name::<T>()
    }

    fn is_read_only(&self) -> bool {
        T::READ_ONLY
    }

    fn is_quick(&self) -> bool {
        self.task.as_ref().is_some_and(T::is_quick)
    }

    fn push_cost(&self) -> u64 {
        self.task.as_ref().map_or(0, T::push_cost)
    }

    fn is_background(&self) -> bool {
        self.caller.is_none()
    }

    fn shed(&mut self, keeps_light: bool) {
        if !(keeps_light && self.task.as_ref().is_some_and(T::is_light)) {
            self.task = None;
        }
    }

    fn complete(mut self: Box<Self>) {
        if let (Some(caller), Some(result)) = (self.caller.take(), self.result.take()) {
            caller.send(result.map(|output| Box::new(output) as AnyOutput));
        }
        if let Some(task) = &mut self.task {
            task.recycle();
        }
    }

    fn into_parts(self: Box<Self>) -> (Box<dyn Any + Send>, Option<Responder>) {
        (Box::new(self.task.expect("the task has not run")), self.caller)
    }
}
