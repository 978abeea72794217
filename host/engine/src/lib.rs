//! The container engine of one host: images, containers, volumes and local networks. It has no
//! knowledge of the swarm.
//!
//! Each container has a *shim*, a small process started from the same binary. The shim outlives the
//! daemon, writes the container's log and records its exit code. A restart of the daemon therefore
//! neither stops containers nor loses output: [`Engine::open`] restores the running containers.

#![warn(clippy::disallowed_methods)]

mod container;
mod engine;
#[cfg(test)]
mod power_loss;
mod sys;
mod uninstall;
mod volume;

pub use container::apparmor::{check_apparmor, has_apparmor, has_selinux};
pub use container::archive::{archive_in_main, archive_out_main};
pub use container::cdi::{CdiError, is_cdi_name};
pub use container::cgroup::{CgroupDriver, Counters, has_cgroup_controller, has_cgroups_v2};
pub use container::config::{
    BlockIoLimit, BlockIoLimitKind, CgroupLimits, ContainerConfig, ContainerLink, ContainerMount, ContainerOptions,
    HealthCheck, HostDevice, InMemoryFile, MountSource, NamespaceMode, NetworkMode, PublishedPort, RequestedSettings,
    ResourceLimits, RestartPolicy, SharedMemoryMode, StorageDriver, TaskNetwork, UNLIMITED_STOP_TIMEOUT,
    log_attributes,
};
pub use container::devices::{block_device, contains_device, is_device_rule};
pub use container::freezing::freeze_main;
pub use container::health::HealthStatus;
pub use container::id_map::{IdMap, IdMapError};
pub use container::late_mounts::late_mounts_main;
pub use container::lease::lease_clock;
pub use container::limits::can_limit_swap;
pub use container::restart::RestartBackoff;
pub use container::rootfs::{HOST_GATEWAY, OWN_ADDRESS};
pub use container::runtime::ExternalRuntime;
pub use container::seccomp::seccomp_profile;
pub use container::shim::{exec_main, shim_main, watch_main};
pub use container::spec::is_capability;
pub use container::state::{ContainerExit, ContainerState, ExitCause, RunningState};
pub use container::targets::is_reserved_mount_target;
pub use container::usage::{BlockIoCounter, ResourceUsage, UsageTotals};
pub use container::user::{UserError, resolve as resolve_user};
pub use engine::{
    ArchiveProcess, AttachedStreams, BUILD_IMAGE, Budgets, BuildCache, CommitOptions, ContainerDefaults,
    ContainerDetails, Containers, CopyInventory, Engine, EngineConfig, EngineError, EngineEvent, Events, Excess, Exec,
    ExecSpec, ExecState, Execs, ExtractOptions, FileChange, Files, FreezeError, Freezer, HealthCheckResult, ImageFiles,
    ImageHistoryEntry, Images, InputWriter, LoadedImages, LocalNetworkSpec, MountedLayers, NetworkRef, Networks,
    OutputReader, PathStat, RemoveOptions, VolumeCopies, Volumes, WriteHold, is_path_of_docker, parse_link,
};
pub use skep_local_net::{
    AddressPool, BridgeConfig, ClusterPorts, ConnectParams, DEFAULT_NETWORK, Endpoint, EndpointSpec, HOST_BINDING,
    HostRoutes, INTERFACE_NAME, Ipv4Subnet, Ipv6Subnet, LocalNetwork, MTU, MacAddress, NetworkProvider, Parent,
    ProvidedNetwork, ProviderEndpoint, ProviderFuture, SubnetConflict, load_networks,
};
pub use sys::{HeapTrimmer, host_name, memory_total, release_code_pages, reset_time_slice, set_short_time_slice};
pub use uninstall::Uninstaller;
pub use volume::{LocalVolume, TRACKING_DIR, VolumeError};
