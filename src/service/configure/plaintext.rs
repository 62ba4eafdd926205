//! Warnings about requests that make Comb store in plaintext what it encrypted before.

use tracing::warn;

use crate::service::Service;

impl Service {
    /// Whether new messages of this queue are encrypted. The queue need not exist.
    pub(crate) fn encrypts(&self, queue: &str) -> bool {
        self.status.encryption.is_active() && self.status.encryption.applies_to(queue)
    }

    /// The warning for a `configure` that left `encryptionEnabled` false.
    pub(super) fn encryption_off_warning(&self, was_encrypted: bool, sent_false: bool) -> Option<String> {
        let overrides_default = self.status.encryption.is_default() && (was_encrypted || sent_false);
        let cause = match (overrides_default, was_encrypted) {
            (true, _) => "encryption is turned off, although queues.defaults asks for it",
            (false, true) => "encryption is turned off",
            (false, false) => return None,
        };
        Some(format!(
            "{cause}: new messages of this queue are stored in plaintext; to keep encrypting them, set encryptionEnabled to \
             true, and pass it to the client's create(), which sends false by default"
        ))
    }

    /// Logs and returns a warning if data of an encrypted queue goes to a queue that is not encrypted.
    pub(crate) fn warn_about_plaintext_copy(&self, source: &str, destination: &str) -> Option<String> {
        (self.encrypts(source) && !self.encrypts(destination)).then(|| {
            let warning = format!(
                "queue {source:?} is encrypted, but its data is stored in plaintext in queue {destination:?}; set \
                 encryptionEnabled to true on that queue"
            );
            warn!("{warning}");
            warning
        })
    }
}
