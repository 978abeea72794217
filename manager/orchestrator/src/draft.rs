//! Combines several changes that depend on each other into one transaction.

use std::collections::BTreeSet;

use skep_model::{Object, ObjectKey, Timestamp};
use skep_tables::{Action, Tables, Transaction};

use crate::error::ControlError;

/// A private copy of the cluster state. Each change sees the earlier ones, so the functions for
/// single objects also check and allocate for a whole application.
#[derive(Clone, Debug)]
pub struct Draft<'a> {
    base: &'a Tables,
    tables: Tables,
    now: Timestamp,
    /// The changed objects, in the order of their first change. This order frees a name before
    /// another object takes it.
    changed: Vec<ObjectKey>,
}

impl<'a> Draft<'a> {
    pub fn new(base: &'a Tables, now: Timestamp) -> Self {
        Self { base, tables: base.clone(), now, changed: Vec::new() }
    }

    pub const fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Returns the state without the changes.
    pub const fn base(&self) -> &'a Tables {
        self.base
    }

    pub const fn now(&self) -> Timestamp {
        self.now
    }

    /// Applies the transaction that `make` fills. If either fails, the draft does not change.
    pub fn change<T>(
        &mut self,
        make: impl FnOnce(&Tables, &mut Transaction) -> Result<T, ControlError>,
    ) -> Result<T, ControlError> {
        let mut transaction = Transaction::new(self.now);
        let value = make(&self.tables, &mut transaction)?;
        let keys: Vec<_> = transaction.actions.iter().map(Action::key).collect();
        self.tables.apply_to_copy(transaction)?;
        self.changed.extend(keys);
        Ok(value)
    }

    /// Creates an object. Fails if one has its ID.
    pub fn create(&mut self, object: impl Into<Object>) -> Result<(), ControlError> {
        self.change(|_, transaction| {
            transaction.create(object);
            Ok(())
        })
    }

    /// Creates an object, or replaces the one with its id.
    pub fn put(&mut self, object: impl Into<Object>) -> Result<(), ControlError> {
        let mut object = object.into();
        self.change(|tables, transaction| {
            match tables.get(object.key()) {
                Some(stored) => {
                    object.set_meta(stored.meta());
                    transaction.update(object);
                }
                None => transaction.create(object),
            }
            Ok(())
        })
    }

    pub fn delete(&mut self, key: ObjectKey) -> Result<(), ControlError> {
        self.change(|tables, transaction| {
            tables.get(key).inspect(|stored| transaction.delete(key, stored.meta().version));
            Ok(())
        })
    }

    /// Returns the transaction that makes all changes, with one action for each object.
    pub fn transaction(&self) -> Transaction {
        let mut transaction = Transaction::new(self.now);
        let mut seen = BTreeSet::new();
        for key in self.changed.iter().copied().filter(|&key| seen.insert(key)) {
            match (self.base.get(key), self.tables.get(key)) {
                (None, None) => {}
                (None, Some(after)) => transaction.create(after),
                (Some(before), None) => transaction.delete(key, before.meta().version),
                (Some(before), Some(mut after)) => {
                    after.set_meta(before.meta());
                    transaction.update(after);
                }
            }
        }
        transaction
    }
}
