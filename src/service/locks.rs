//! Takes, releases and lists locks.

use super::{Error, Service};
pub(crate) use crate::broker::locks::{
    Action, ListPermits, LockCall, NAMESPACE, Outcome, Owner, Permit, SLOTS_MAX,
};

impl Service {
    pub(crate) async fn change_locks(&self, call: LockCall) -> Result<Vec<Outcome>, Error> {
        Ok(self.run(call).await??)
    }

    /// A page of permits, and where the next one starts.
    pub(crate) async fn permits(&self, page: ListPermits) -> Result<(Vec<Permit>, Option<String>), Error> {
        self.run(page).await
    }
}
