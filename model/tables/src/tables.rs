//! The replicated state in memory.
//!
//! The state consists of maps whose copies share memory, so copying them costs almost nothing.
//! Snapshots and slow readers work on such a copy and do not block writes.
//!
//! Behind a lock, slow readers would block the state machine, and reads from sled would have to decode each object. The
//! maps are those of `imbl`, because `rpds` has no B-tree and needs more memory. Its licence, MPL-2.0, only covers
//! changes to its own files.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use skep_model::object::Record;
use skep_model::owner::Trust;
use skep_model::version::UpgradeNeeded;
use skep_model::{
    Application, Cluster, ClusterVersion, Meta, NetworkId, NodeId, Object, ObjectKey, Owner, Service, ServiceId, Task,
};

use crate::index::{Indexed, Key};
use crate::transaction::{ACTIONS_MAX, Action, Change, Transaction, TransactionError};

/// All objects of one kind, indexed by ID, by name and by their [`Key`]s.
#[derive(Clone, Debug)]
pub struct Table<T: Record> {
    rows: OrdMap<T::Id, Row<T>>,
    /// The keys are shared, because a change copies whole nodes of the tree.
    names: OrdMap<Arc<str>, T::Id>,
    /// The objects themselves, because looking up each of 100,000 tasks by its ID costs more than most work on them.
    keys: OrdMap<(Key, T::Id), Arc<T>>,
}

/// A stored object. Two rows are equal only if they are the same version of it.
#[derive(Clone, Debug)]
struct Row<T>(Arc<T>);

impl<T> PartialEq for Row<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T: Record> Default for Table<T> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), names: OrdMap::new(), keys: OrdMap::new() }
    }
}

impl<T: Indexed> Table<T> {
    #[must_use]
    pub fn get(&self, id: T::Id) -> Option<&Arc<T>> {
        self.rows.get(&id).map(|row| &row.0)
    }

    #[must_use]
    pub fn contains(&self, id: T::Id) -> bool {
        self.rows.contains_key(&id)
    }

    /// Returns the object with this name. Names are case-insensitive.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Arc<T>> {
        self.names.get(name.to_lowercase().as_str()).and_then(|&id| self.get(id))
    }

    /// Iterates over the objects in the order of their IDs.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.rows.values().map(|row| &row.0)
    }

    /// Returns the objects that have `key`, in the order of their IDs.
    pub fn find(&self, key: Key) -> impl Iterator<Item = &Arc<T>> + use<'_, T> {
        self.entries(key.clone()..=key).map(|(_, object)| object)
    }

    /// Returns whether any object has `key`.
    #[must_use]
    pub fn has(&self, key: Key) -> bool {
        self.entries(key.clone()..=key).next().is_some()
    }

    /// Returns the objects that have an address in `network`, each with that address.
    pub fn in_network(&self, network: NetworkId) -> impl Iterator<Item = (Ipv4Addr, &Arc<T>)> {
        let all = Key::Address(network, Ipv4Addr::UNSPECIFIED)..=Key::Address(network, Ipv4Addr::BROADCAST);
        self.entries(all).filter_map(|(key, object)| match key {
            Key::Address(_, address) => Some((*address, object)),
            _ => None,
        })
    }

    fn entries(&self, keys: RangeInclusive<Key>) -> impl Iterator<Item = (&Key, &Arc<T>)> + use<'_, T> {
        let (first, last) = keys.into_inner();
        let entries = self.keys.range((first, T::FIRST_ID)..).map(|((key, _), object)| (key, object));
        entries.take_while(move |&(key, _)| *key <= last)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    fn add_changes(&self, earlier: &Self, wrap: fn(Arc<T>) -> Object, changes: &mut Vec<Change>) {
        changes.extend(earlier.rows.diff(&self.rows).map(|item| {
            let (key, before, after) = match item {
                DiffItem::Add(_, new) => (new.0.key(), None, Some(new)),
                DiffItem::Update { old: (_, old), new: (_, new) } => (new.0.key(), Some(old), Some(new)),
                DiffItem::Remove(_, old) => (old.0.key(), Some(old), None),
            };
            let [before, after] = [before, after].map(|row| row.map(|row| wrap(row.0.clone())));
            Change { key, before, after }
        }));
    }

    /// Adds or replaces an object. Fails if another object has its name.
    fn put(&mut self, object: Arc<T>) -> Result<(), TransactionError> {
        if let Some(name) = object.unique_name()
            && let Some(other) = self.by_name(name).filter(|other| other.id() != object.id())
        {
            return Err(TransactionError::NameTaken { name: name.to_owned(), key: other.key() });
        }
        let old = self.rows.insert(object.id(), Row(object.clone()));
        self.reindex(object.id(), old.as_ref().map(|row| &*row.0), Some(&object));
        Ok(())
    }

    fn take(&mut self, id: T::Id) {
        let old = self.rows.remove(&id);
        self.reindex(id, old.as_ref().map(|row| &*row.0), None);
    }

    fn reindex(&mut self, id: T::Id, before: Option<&T>, stored: Option<&Arc<T>>) {
        let after = stored.map(Arc::as_ref);
        let [old_name, name] = [before, after].map(|object| object.and_then(T::unique_name));
        if old_name != name {
            old_name.map(|name| self.names.remove(name.to_lowercase().as_str()));
            self.names.extend(name.map(|name| (Arc::<str>::from(name.to_lowercase()), id)));
        }
        let [old_keys, keys] = [before, after].map(|object| object.map(T::keys).unwrap_or_default());
        for key in old_keys.iter().filter(|key| !keys.contains(key)) {
            self.keys.remove(&(key.clone(), id));
        }
        if let Some(object) = stored {
            for key in keys {
                self.keys.insert((key, id), Arc::clone(object));
            }
        }
    }
}

macro_rules! tables {
    ($($kind:ident($type:ty, $id:ty) { table: $table:ident, $($rest:tt)* })*) => {
        /// The complete replicated state at one log index, with a table for each kind in
        /// [`skep_model::with_object_kinds`].
        #[derive(Clone, Debug, Default)]
        #[derive(skep_thread_safe::ThreadSafe)]
        pub struct Tables {
            /// Index of the last log entry included in this state.
            pub index: u64,
            $(pub $table: Table<$type>,)*
        }

        impl Tables {
            #[must_use]
            pub fn get(&self, key: ObjectKey) -> Option<Object> {
                match key { $(ObjectKey::$kind(id) => self.$table.get(id).cloned().map(Object::$kind)),* }
            }

            /// Returns all objects, kind by kind.
            pub fn objects(&self) -> impl Iterator<Item = Object> + '_ {
                std::iter::empty()$(.chain(self.$table.iter().cloned().map(Object::$kind)))*
            }

            fn put_in_table(&mut self, object: Object) -> Result<(), TransactionError> {
                match object { $(Object::$kind(object) => self.$table.put(object)),* }
            }

            fn take(&mut self, key: ObjectKey) {
                match key { $(ObjectKey::$kind(id) => self.$table.take(id)),* }
            }

            /// Returns the objects that differ from those in an earlier state. The time depends on their
            /// number, because the parts that both states share in memory are skipped.
            #[must_use]
            pub fn changes_since(&self, earlier: &Self) -> Vec<Change> {
                let mut changes = Vec::new();
                $(self.$table.add_changes(&earlier.$table, Object::$kind, &mut changes);)*
                changes
            }
        }
    };
}

skep_model::with_object_kinds!(tables);

impl Tables {
    /// Returns the cluster object. It exists once the first transaction is applied.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.clusters.iter().next()
    }

    /// Returns the last adoption that has moved the application with this name.
    #[must_use]
    pub fn adoption_of(&self, application: &str) -> Option<&Arc<skep_model::Adoption>> {
        self.adoptions.iter().find(|adoption| adoption.applications().any(|name| name == application))
    }

    /// Returns the last adoption that has moved the application `owner`.
    #[must_use]
    pub fn adoption_of_owner(&self, owner: Owner) -> Option<&Arc<skep_model::Adoption>> {
        self.adoption_of(&self.application(owner)?.name)
    }

    /// Returns an error that names the nodes to upgrade if the cluster's version is lower than
    /// `needed`. `feature` is the subject of the message.
    pub fn require_version(&self, needed: ClusterVersion, feature: &str) -> Result<(), UpgradeNeeded> {
        let nodes = self.nodes.iter().map(AsRef::as_ref);
        self.cluster().map_or(Ok(()), |cluster| cluster.version.require(needed, feature, nodes))
    }

    /// Returns an error if some nodes would ignore a setting of a service.
    pub fn require_version_for(&self, spec: &skep_model::ServiceSpec) -> Result<(), UpgradeNeeded> {
        match spec.needed_version() {
            ClusterVersion::FIRST => Ok(()),
            needed => self.require_version(needed, &format!("a setting of service {}", spec.name)),
        }
    }

    /// Returns an error if `transaction` creates a kind of object that some nodes cannot decode, or writes a setting that
    /// they would ignore.
    pub fn check_kinds(&self, transaction: &Transaction) -> Result<(), UpgradeNeeded> {
        for action in &transaction.actions {
            match action {
                Action::Create(Object::Service(service)) | Action::Update(Object::Service(service)) => {
                    self.require_version_for(&service.spec)?;
                }
                // A rollout may only update a service in a later transaction.
                Action::Create(Object::Release(release)) => {
                    release.spec.services.iter().try_for_each(|service| self.require_version_for(&service.spec))?;
                }
                Action::Create(_) | Action::Update(_) | Action::Delete(..) => {}
            }
        }

        let created = transaction.actions.iter().filter_map(|action| match action {
            Action::Create(object) => Some(object.key()),
            Action::Update(_) | Action::Delete(..) => None,
        });
        let Some(newest) = created.max_by_key(ObjectKey::since) else { return Ok(()) };
        self.require_version(newest.since(), &format!("a {}", newest.kind()))
    }

    /// Returns the application that an owner stands for.
    #[must_use]
    pub fn application(&self, owner: Owner) -> Option<&Arc<Application>> {
        match owner {
            Owner::Application(id) => self.applications.get(id),
            Owner::Cluster => None,
        }
    }

    /// Returns the name of the application that an owner stands for.
    #[must_use]
    pub fn application_name(&self, owner: Owner) -> Option<&str> {
        self.application(owner).map(|application| application.name.as_str())
    }

    #[must_use]
    pub fn is_confined(&self, owner: Owner) -> bool {
        self.application(owner).is_some_and(|application| application.trust == Trust::Confined)
    }

    /// Returns whether an owner is an application that was not granted a cloud's metadata service.
    #[must_use]
    pub fn blocks_metadata(&self, owner: Owner) -> bool {
        self.application(owner).is_some_and(|application| !application.grants.metadata)
    }

    /// Returns whether an owner is a temporary copy of an application.
    #[must_use]
    pub fn is_temporary(&self, owner: Owner) -> bool {
        self.application(owner).is_some_and(|application| application.original().is_some())
    }

    #[must_use]
    pub fn is_preview(&self, owner: Owner) -> bool {
        self.application(owner).is_some_and(|application| application.preview().is_some())
    }

    /// Returns whether an owner is a preview or the copy of a rehearsal. Maintenance waits for neither.
    #[must_use]
    pub fn gives_way(&self, owner: Owner) -> bool {
        self.application(owner).is_some_and(|application| application.preview().is_some() || application.is_rehearsal())
    }

    /// Returns whether the cluster is a [drill](skep_model::BackupTarget::is_drill).
    #[must_use]
    pub fn is_drill(&self) -> bool {
        self.backup_targets.iter().any(|target| target.is_drill)
    }

    /// Returns the service that a release or another service of `owner` means by this name. A name never leads to
    /// the service of another owner.
    #[must_use]
    pub fn service_of(&self, owner: Owner, name: &str) -> Option<&Arc<Service>> {
        self.services.by_name(name).filter(|service| service.owner == owner)
    }

    /// Returns the tasks of a service, in the order of their IDs.
    pub fn tasks_of_service(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.find(Key::Service(service))
    }

    /// Returns the tasks of a service, each after its [past runs](Task::past_runs).
    pub fn runs_of_service(&self, service: ServiceId) -> impl Iterator<Item = Arc<Task>> {
        self.tasks_of_service(service).flat_map(Task::runs)
    }

    /// Returns the tasks assigned to a node, in the order of their IDs.
    pub fn tasks_of_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.find(Key::Node(node))
    }

    /// Applies the transaction at log index `index`. If the transaction is rejected, no object
    /// changes, but `self.index` still advances.
    ///
    /// Invariant: the result only depends on `self`, `index` and `transaction`.
    pub fn apply(&mut self, index: u64, transaction: Transaction) -> Result<Vec<Change>, TransactionError> {
        if transaction.actions.len() > ACTIONS_MAX {
            self.index = index;
            return Err(TransactionError::TooLarge(transaction.actions.len()));
        }
        let mut next = self.clone();
        next.index = index;
        let changes: Result<Vec<_>, _> =
            transaction.actions.into_iter().map(|action| next.apply_action(index, transaction.at, action)).collect();
        match changes {
            Ok(changes) => {
                *self = next;
                Ok(changes)
            }
            Err(rejection) => {
                self.index = index;
                Err(rejection)
            }
        }
    }

    /// Applies a transaction to this copy of the state, to find out its effect. The store does not
    /// change.
    pub fn apply_to_copy(&mut self, transaction: Transaction) -> Result<(), TransactionError> {
        self.apply(self.index + 1, transaction).map(drop)
    }

    /// Applies a transaction without Raft, for tests in other crates.
    #[doc(hidden)]
    pub fn apply_for_test(&mut self, index: u64, transaction: Transaction) -> Result<(), TransactionError> {
        self.apply(index, transaction).map(drop)
    }

    fn apply_action(
        &mut self,
        index: u64,
        at: skep_model::Timestamp,
        action: Action,
    ) -> Result<Change, TransactionError> {
        match action {
            Action::Create(mut object) => {
                let key = object.key();
                if self.get(key).is_some() {
                    return Err(TransactionError::Exists(key));
                }
                object.set_meta(Meta { version: index, spec_version: index, created_at: at, updated_at: at });
                self.put(object.clone())?;
                Ok(Change { key, before: None, after: Some(object) })
            }
            Action::Update(mut object) => {
                let key = object.key();
                let before = self.get(key).ok_or(TransactionError::Missing(key))?;
                check_version(key, object.meta().version, &before)?;
                let Meta { created_at, spec_version, .. } = before.meta();
                let spec_version = if before.has_same_spec(&object) { spec_version } else { index };
                object.set_meta(Meta { version: index, spec_version, created_at, updated_at: at });
                self.put(object.clone())?;
                Ok(Change { key, before: Some(before), after: Some(object) })
            }
            Action::Delete(key, version) => {
                let before = self.get(key).ok_or(TransactionError::Missing(key))?;
                check_version(key, version, &before)?;
                self.take(key);
                Ok(Change { key, before: Some(before), after: None })
            }
        }
    }

    /// Adds an object from a snapshot, with its metadata unchanged.
    pub fn restore(&mut self, object: Object) -> Result<(), TransactionError> {
        self.put(object)
    }

    fn put(&mut self, mut object: Object) -> Result<(), TransactionError> {
        if let Object::Task(task) = &mut object {
            self.share_spec(task);
        }
        self.put_in_table(object)
    }

    /// Lets a task share its spec in memory with its service, if both are equal.
    fn share_spec(&self, task: &mut Arc<Task>) {
        let old = self.tasks.get(task.id).cloned();
        let shared = old.as_ref().map(|old| &old.spec).into_iter().chain(
            self.services.get(task.service_id).into_iter().flat_map(|service| {
                let previous = service.previous_spec.as_ref().map(|spec| &spec.task_template);
                std::iter::once(&service.spec.task_template).chain(previous)
            }),
        );
        if let Some(spec) = shared.into_iter().find(|spec| **spec == task.spec).cloned() {
            Arc::make_mut(task).spec = spec;
        }
    }
}

fn check_version(key: ObjectKey, expected: u64, before: &Object) -> Result<(), TransactionError> {
    let found = before.meta().version;
    if expected == found { Ok(()) } else { Err(TransactionError::Stale { key, expected, found }) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use skep_model::node::testing;
    use skep_model::{Node, Secret, SecretId, SecretSpec, Timestamp};

    use super::*;

    fn secret(id: u128, name: &str) -> Secret {
        Secret {
            id: SecretId::from_u128(id),
            meta: Meta::default(),
            owner: Owner::Cluster,
            series: String::new(),
            author: skep_model::owner::Author::Admin,
            is_external: false,
            spec: SecretSpec { name: name.into(), ..SecretSpec::default() },
        }
    }

    fn apply(tables: &mut Tables, action: Action) -> Result<Vec<Change>, TransactionError> {
        let index = tables.index + 1;
        tables.apply(index, Transaction { at: Timestamp::from_nanos(7), actions: vec![action] })
    }

    #[test]
    fn update_with_a_stale_version_is_rejected() {
        let mut tables = Tables::default();
        apply(&mut tables, Action::Create(secret(1, "a").into())).unwrap();
        let read = tables.secrets.by_name("A").unwrap().as_ref().clone();
        apply(&mut tables, Action::Update(read.clone().into())).unwrap();
        let rejection = apply(&mut tables, Action::Update(read.into())).unwrap_err();
        assert_matches!(rejection, TransactionError::Stale { expected: 1, found: 2, .. }, "{rejection}");
        assert_eq!(tables.index, 3, "a rejected transaction advances the index");
    }

    #[test]
    fn spec_version_only_changes_with_the_spec() {
        let mut tables = Tables::default();
        let id = NodeId::from_u128(1);
        let node = testing::node(1);
        apply(&mut tables, Action::Create(node.into())).unwrap();
        let mut change = |change: fn(&mut Node)| {
            let mut node = (**tables.nodes.get(id).unwrap()).clone();
            change(&mut node);
            apply(&mut tables, Action::Update(node.into())).unwrap();
            let meta = tables.nodes.get(id).unwrap().meta;
            (meta.spec_version, meta.version)
        };
        assert_eq!(change(|node| node.bulk_port = 7), (1, 2));
        assert_eq!(change(|node| drop(node.spec.labels.insert("a".into(), "b".into()))), (3, 3));
        assert_eq!(change(|node| node.bulk_port = 8), (3, 4));
    }

    #[test]
    fn setting_that_a_node_would_ignore_is_refused_until_the_version_has_risen() {
        for (version, umask, is_accepted) in [(10, None, true), (10, Some(0o077), false), (11, Some(0o077), true)] {
            let mut tables = Tables::default();
            let cluster = Cluster { version: ClusterVersion(version), ..skep_model::cluster::testing::cluster() };
            apply(&mut tables, Action::Create(cluster.into())).unwrap();

            let mut spec = skep_model::ServiceSpec::default();
            Arc::make_mut(&mut spec.task_template).container.extra.options.umask = umask;
            let id = ServiceId::from_u128(1);
            let mut transaction = Transaction::new(Timestamp::NEVER);
            transaction.create(Service::new(id, Owner::Cluster, spec, Timestamp::NEVER));
            assert_eq!(tables.check_kinds(&transaction).is_ok(), is_accepted, "{version} {umask:?}");
        }
    }

    #[test]
    fn kind_that_a_node_cannot_decode_is_refused_with_the_name_of_the_node() {
        let mut tables = Tables::default();
        apply(&mut tables, Action::Create(skep_model::cluster::testing::cluster().into())).unwrap();
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(secret(1, "a"));
        assert_eq!(tables.check_kinds(&transaction), Ok(()));
        for (number, supported) in [(1, 10), (2, 9)] {
            let mut node = testing::node(number);
            node.description.cluster_version = ClusterVersion(supported);
            apply(&mut tables, Action::Create(node.into())).unwrap();
        }
        let older = Cluster { version: ClusterVersion(9), ..Cluster::clone(tables.cluster().unwrap()) };
        apply(&mut tables, Action::Update(older.into())).unwrap();
        assert_eq!(
            tables.check_kinds(&transaction).unwrap_err().to_string(),
            "a secret needs cluster version 10, but the cluster has version 9: upgrade or remove these nodes: n2"
        );
    }

    #[test]
    fn name_is_reserved_until_its_object_is_deleted() {
        let mut tables = Tables::default();
        apply(&mut tables, Action::Create(secret(1, "a").into())).unwrap();
        assert_matches!(
            apply(&mut tables, Action::Create(secret(2, "A").into())),
            Err(TransactionError::NameTaken { .. })
        );
        apply(&mut tables, Action::Delete(ObjectKey::Secret(SecretId::from_u128(1)), 1)).unwrap();
        apply(&mut tables, Action::Create(secret(2, "A").into())).unwrap();
    }

    #[test]
    fn transactions_are_atomic_and_views_are_immutable() {
        let mut tables = Tables::default();
        let view = tables.clone();
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(secret(1, "a"));
        transaction.create(secret(2, "a"));
        assert!(tables.apply(1, transaction).is_err());
        assert!(tables.secrets.is_empty());
        apply(&mut tables, Action::Create(secret(1, "a").into())).unwrap();
        assert_eq!((tables.secrets.len(), view.secrets.len()), (1, 0));
    }
}
