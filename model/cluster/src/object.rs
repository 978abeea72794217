//! Stored objects: their common metadata, and the list of all kinds.

use std::sync::Arc;

use skep_encoding::Extensible;

use crate::meta::Meta;
use crate::object_key::ObjectKey;
use crate::owner::Owner;
use crate::version::ClusterVersion;

/// Calls a macro with the list of all kinds of objects. This is the only such list: [`Object`], the
/// store's tables and its snapshots are generated from it.
///
/// Each kind has a type with the fields `id` and `meta`, and states:
///
/// - `table`: the name of its field in the store's tables.
/// - `since`: the cluster version that introduced it. The store refuses it in an older cluster.
/// - `name`: the name of an object, if it must be unique.
/// - `spec`: the part of an object whose changes set [`Meta::spec_version`].
///
/// New kinds come last, because the position is stored. Snapshots have the same order. Services come
/// before tasks, so that a task that is loaded can share its service's copy of the spec in memory.
#[macro_export]
macro_rules! with_object_kinds {
    ($callback:ident) => {
        $callback! {
            Cluster($crate::Cluster, $crate::ClusterId) {
                table: clusters, since: 10, name: |_cluster| None, spec: |cluster| &cluster.spec,
            }
            Node($crate::Node, $crate::NodeId) {
                table: nodes, since: 10, name: |_node| None, spec: |node| &node.spec,
            }
            Service($crate::Service, $crate::ServiceId) {
                table: services,
                since: 10,
                name: |service| (!service.removed).then_some(service.spec.name.as_str()),
                spec: |service| &service.spec,
            }
            Task($crate::Task, $crate::TaskId) {
                table: tasks, since: 10, name: |_task| None, spec: |task| &task.spec,
            }
            Secret($crate::Secret, $crate::SecretId) {
                table: secrets, since: 10, name: |secret| Some(&secret.spec.name), spec: |secret| &secret.spec,
            }
            Config($crate::Config, $crate::ConfigId) {
                table: configs, since: 10, name: |config| Some(&config.spec.name), spec: |config| &config.spec,
            }
            Network($crate::Network, $crate::NetworkId) {
                table: networks, since: 10, name: |network| Some(&network.spec.name), spec: |network| &network.spec,
            }
            NetworkAttachment($crate::NetworkAttachment, $crate::AttachmentId) {
                table: attachments, since: 10, name: |_attachment| None, spec: |attachment| attachment,
            }
            CsiVolume($crate::CsiVolume, $crate::CsiVolumeId) {
                table: csi_volumes, since: 10, name: |volume| Some(&volume.spec.name), spec: |volume| &volume.spec,
            }
            Application($crate::Application, $crate::ApplicationId) {
                table: applications,
                since: 10,
                name: |application| Some(&application.name),
                spec: |application| &application.rollout,
            }
            Release($crate::Release, $crate::ReleaseId) {
                table: releases, since: 10, name: |_release| None, spec: |release| &release.spec,
            }
            RouteSettings($crate::RouteSettings, $crate::RouteSettingsId) {
                table: route_settings, since: 10, name: |_settings| None, spec: |settings| &settings.spec,
            }
            Certificate($crate::Certificate, $crate::CertificateId) {
                table: certificates,
                since: 10,
                name: |certificate| Some(&certificate.host),
                spec: |certificate| &certificate.challenge,
            }
            ManagedVolume($crate::ManagedVolume, $crate::ManagedVolumeId) {
                table: managed_volumes, since: 10, name: |_volume| None, spec: |volume| &volume.name,
            }
            BackupTarget($crate::BackupTarget, $crate::BackupTargetId) {
                table: backup_targets, since: 10, name: |_target| None, spec: |target| &target.location,
            }
            VolumeOperation($crate::VolumeOperation, $crate::OperationId) {
                table: volume_operations, since: 10, name: |_operation| None, spec: |operation| &operation.batch,
            }
            User($crate::User, $crate::UserId) {
                table: users, since: 10, name: |user| Some(&user.spec.name), spec: |user| &user.spec,
            }
            AlertReceiver($crate::AlertReceiver, $crate::AlertReceiverId) {
                table: alert_receivers,
                since: 10,
                name: |receiver| Some(&receiver.spec.name),
                spec: |receiver| &receiver.spec,
            }
            Adoption($crate::Adoption, $crate::AdoptionId) {
                table: adoptions,
                since: 10,
                name: |adoption| Some(&adoption.application),
                spec: |adoption| &adoption.phase,
            }
            DnsName($crate::DnsName, $crate::DnsNameId) {
                table: dns_names, since: 10, name: |name| Some(&name.host), spec: |name| &name.may_adopt,
            }
            GitSource($crate::GitSource, $crate::GitSourceId) {
                table: git_sources, since: 10, name: |_source| None, spec: |source| &source.spec,
            }
            Operation($crate::Operation, $crate::OperationId) {
                table: operations, since: 10, name: |_operation| None, spec: |operation| &operation.kind,
            }
        }
    };
}

/// The interface of the store to each kind of object.
pub trait Record: Clone + Send + Sync + 'static {
    type Id: Copy + Ord + Send + Sync + 'static;

    /// The lowest possible ID.
    const FIRST_ID: Self::Id;

    fn id(&self) -> Self::Id;
    fn key(&self) -> ObjectKey;
    /// Returns the name if it must be unique among the objects of this kind.
    fn unique_name(&self) -> Option<&str>;
}

macro_rules! objects {
    ($($kind:ident($type:ty, $id:ty) {
        table: $table:ident, since: $since:literal, name: |$named:ident| $name:expr, spec: |$object:ident| $spec:expr,
    })*) => {
        /// A stored object of any kind.
        #[derive(Clone, Debug, PartialEq, Extensible)]
        pub enum Object { $($kind(Arc<$type>)),* }

        impl Object {
            #[must_use]
            pub fn key(&self) -> ObjectKey {
                match self { $(Self::$kind(object) => object.key()),* }
            }

            #[must_use]
            pub fn meta(&self) -> Meta {
                match self { $(Self::$kind(object) => object.meta),* }
            }

            pub fn set_meta(&mut self, meta: Meta) {
                match self { $(Self::$kind(object) => Arc::make_mut(object).meta = meta),* }
            }

            /// Returns whether two versions of an object have the same spec.
            #[must_use]
            pub fn has_same_spec(&self, other: &Self) -> bool {
                match (self, other) {
                    $((Self::$kind(one), Self::$kind(other)) => {
                        let [one, other] = [one, other].map(|$object| $spec);
                        one == other
                    })*
                    _ => false,
                }
            }
        }

        $(
            const _: () = assert!($since >= ClusterVersion::FIRST.0, "no cluster has a version below the first");
            const _: () = assert!($since <= ClusterVersion::LATEST.0, "raise ClusterVersion::LATEST for the new kind");

            impl Record for $type {
                type Id = $id;
                const FIRST_ID: $id = <$id>::from_u128(0);
                fn id(&self) -> $id { self.id }
                fn key(&self) -> ObjectKey { ObjectKey::$kind(self.id) }
                fn unique_name(&self) -> Option<&str> { let $named = self; $name }
            }

            impl From<$type> for Object {
                fn from(object: $type) -> Self { Self::$kind(Arc::new(object)) }
            }
        )*
    };
}

with_object_kinds!(objects);

impl Object {
    /// Returns the owner, or `None` for a kind that has none, and for a volume that no service has mounted.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        match self {
            Self::Service(it) => Some(it.owner),
            Self::Task(it) => Some(it.owner),
            Self::Secret(it) => Some(it.owner),
            Self::Config(it) => Some(it.owner),
            Self::Network(it) => Some(it.owner),
            Self::CsiVolume(it) => Some(it.owner),
            Self::ManagedVolume(it) => it.owner,
            Self::Application(it) => Some(it.owner()),
            Self::Release(it) => Some(Owner::Application(it.application)),
            Self::GitSource(it) => Some(Owner::Application(it.application)),
            Self::Cluster(_)
            | Self::Node(_)
            | Self::NetworkAttachment(_)
            | Self::RouteSettings(_)
            | Self::Certificate(_)
            | Self::BackupTarget(_)
            | Self::VolumeOperation(_)
            | Self::User(_)
            | Self::AlertReceiver(_)
            | Self::Adoption(_)
            | Self::DnsName(_)
            | Self::Operation(_) => None,
        }
    }
}
