//! A set of asynchronous mutexes, one per key.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// The lock of one key. Dropping it releases the lock.
pub type KeyGuard = OwnedMutexGuard<()>;

/// Mutexes by key. A key only takes up memory while its mutex is locked or waited for.
#[derive(Debug, Default)]
pub struct KeyedMutex(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedMutex {
    fn mutex(&self, name: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut mutexes = self.0.lock();
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        mutexes.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mutex = Arc::default();
            mutexes.insert(name.to_owned(), Arc::downgrade(&mutex));
            mutex
        })
    }

    /// Locks the mutex of `name`, waiting until it is free.
    pub async fn lock(&self, name: &str) -> KeyGuard {
        self.mutex(name).lock_owned().await
    }

    /// Locks the mutex of `name` if it is free, and returns `None` otherwise.
    pub fn try_lock(&self, name: &str) -> Option<KeyGuard> {
        self.mutex(name).try_lock_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_key_is_locked_by_one_holder_at_a_time() {
        let mutexes = KeyedMutex::default();
        let first = mutexes.lock("a").await;
        assert!(mutexes.try_lock("a").is_none() && mutexes.try_lock("b").is_some());
        drop(first);
        assert!(mutexes.try_lock("a").is_some());
    }
}
