//! Tokens whose signatures were verified. A cache belongs to one set of keys and is dropped with it.

use std::sync::Arc;

use hashbrown::DefaultHashBuilder;
use indexmap::IndexMap;

use super::Identity;

/// Maximum combined length of the cached tokens.
const BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct TokenCache {
    tokens: IndexMap<Box<[u8]>, Arc<Identity>, DefaultHashBuilder>,
    bytes: usize,
    evictions: usize,
}

impl TokenCache {
    pub(super) fn get(&self, token: &[u8]) -> Option<Arc<Identity>> {
        self.tokens.get(token).cloned()
    }

    /// Adds a token, evicting others in round-robin order.
    pub(super) fn insert(&mut self, token: &[u8], identity: Arc<Identity>) {
        if self.tokens.insert(token.into(), identity).is_none() {
            self.bytes += token.len();
        }
        while self.bytes > BYTES_MAX
            && let Some((evicted, _)) = self.tokens.swap_remove_index(self.evictions % self.tokens.len())
        {
            self.bytes -= evicted.len();
            self.evictions += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_tokens_are_evicted_at_the_limit() {
        let (mut cache, length) = (TokenCache::default(), BYTES_MAX / 8);
        for byte in 0..12 {
            cache.insert(&vec![byte; length], Arc::default());
        }
        assert_eq!(cache.tokens.len(), 8);
        assert!(cache.get(&vec![0; length]).is_none() && cache.get(&vec![11; length]).is_some());
    }
}
