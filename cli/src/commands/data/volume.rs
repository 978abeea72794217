//! `skep volume …`

pub(crate) mod bind_mounts;
pub(crate) mod copies;
mod relocation;
pub(crate) mod removal;
pub(crate) mod trash;

use serde::Serialize;
use skep_api_types::managed_volume::RenameRequest;
use skep_api_types::volume::{ClusterVolume, Volume, VolumeCreate, VolumeList, VolumeUpdate};
use skep_model::csi_volume::{
    AccessMode, BlockAccess, CapacityRange, ClusterVolumeSpec, MountAccess, TopologyRequirement, VolumeSecret,
};
use skep_model::node::Topology;

use crate::client::{Client, escape};
use crate::commands::prune::{self, PruneAllArgs};
use crate::commands::values::{fields, optional_size, parse_enum, to_map};
use crate::output::{FormatArg, ListArgs, OutputArg, print_line};

#[derive(clap::Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create a volume
    Create {
        /// Name of the volume [default: a random name]
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
        /// Volume driver name: local, or the name of a CSI driver
        #[arg(short, long, default_value = "local")]
        driver: String,
        /// Set a driver specific option: type, device or o for the local driver (repeatable)
        #[arg(short, long = "opt", value_name = "NAME=VALUE")]
        options: Vec<String>,
        /// Set metadata for the volume (repeatable)
        #[arg(long = "label", value_name = "KEY=VALUE")]
        labels: Vec<String>,
        #[command(flatten)]
        cluster: Box<ClusterVolumeArgs>,
    },
    /// Update a cluster volume
    Update {
        /// Cluster volume availability: active, pause (no new tasks) or drain (stop its tasks)
        #[arg(long)]
        availability: String,
        /// Name of the volume
        volume: String,
    },
    /// List volumes
    ///
    /// A manager lists the volumes of all nodes; a worker lists only its own. With --quiet, only
    /// the volumes of this node and cluster volumes are listed.
    Ls {
        /// Display only cluster volumes, and use cluster volume list formatting
        #[arg(long)]
        cluster: bool,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display detailed information on one or more volumes
    Inspect {
        /// Names of the volumes
        #[arg(required = true)]
        volumes: Vec<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove one or more volumes
    ///
    /// A volume that a service has used goes into the trash, for 7 days. On a manager, this includes its copies on all
    /// nodes. Its backups stay. Any other volume is deleted at once, as with Docker. So is every volume of a host that
    /// is in no cluster.
    Rm(removal::VolumeRemoveArgs),
    /// List the data that was removed or replaced in the last 7 days
    ///
    /// 'skep restore' brings it back.
    Trash {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Move a volume and its service to another node
    ///
    /// Copies the files while the service runs, then stops it briefly to copy the last changes. The
    /// other volumes of its tasks move too.
    Move(relocation::MoveArgs),
    /// Rename a volume, with its standby copy and its backups
    ///
    /// The services that use it restart. Change the name in their Compose file, too. To give the volume to
    /// another application, run 'skep down' first, and start the new name with that of the application.
    Rename {
        /// Name of the volume
        volume: String,
        /// New name
        new_name: String,
    },
    /// Remove unused local volumes
    #[command(mut_arg("all", |all| all.help("Remove all unused volumes, not just anonymous ones")))]
    Prune(PruneAllArgs),
}

/// Options of cluster volumes. Any of them makes `volume create` create a cluster volume.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub(crate) struct ClusterVolumeArgs {
    /// Cluster volume availability: active, pause or drain [default: active]
    #[arg(long, help_heading = "Cluster volume options")]
    availability: Option<String>,
    /// Volume group; a mount with source group:GROUP uses any volume of the group
    #[arg(long, help_heading = "Cluster volume options")]
    group: Option<String>,
    /// Access scope: single (one node at a time) or multi [default: single]
    #[arg(long, help_heading = "Cluster volume options")]
    scope: Option<String>,
    /// Sharing between tasks: none, readonly, onewriter or all [default: none]
    #[arg(long, help_heading = "Cluster volume options")]
    sharing: Option<String>,
    /// Access type: mount or block [default: block]
    #[arg(long = "type", value_name = "TYPE", help_heading = "Cluster volume options")]
    kind: Option<String>,
    /// Minimum size of the volume, such as 10g
    #[arg(long, value_name = "SIZE", help_heading = "Cluster volume options")]
    required_bytes: Option<String>,
    /// Maximum size of the volume, such as 20g
    #[arg(long, value_name = "SIZE", help_heading = "Cluster volume options")]
    limit_bytes: Option<String>,
    /// Secret passed to the CSI driver under the given key (repeatable)
    #[arg(long = "secret", value_name = "KEY=SECRET", help_heading = "Cluster volume options")]
    secrets: Vec<String>,
    /// Topology that the volume must be accessible from (repeatable)
    #[arg(long, value_name = "DOMAIN=SEGMENT,…", help_heading = "Cluster volume options")]
    topology_required: Vec<String>,
    /// Topology that the volume should preferably be in (repeatable)
    #[arg(long, value_name = "DOMAIN=SEGMENT,…", help_heading = "Cluster volume options")]
    topology_preferred: Vec<String>,
}

impl ClusterVolumeArgs {
    fn spec(&self) -> anyhow::Result<ClusterVolumeSpec> {
        let mut access_mode = AccessMode {
            scope: parse_enum("scope", self.scope.as_deref().unwrap_or_default())?,
            sharing: parse_enum("sharing", self.sharing.as_deref().unwrap_or_default())?,
            ..AccessMode::default()
        };
        match self.kind.as_deref() {
            Some("mount") => access_mode.mount_volume = Some(MountAccess::default()),
            None | Some("block") => access_mode.block_volume = Some(BlockAccess {}),
            Some(other) => anyhow::bail!("invalid volume type {other:?}: use mount or block"),
        }
        let secrets = self.secrets.iter().flat_map(|text| fields(text));
        let topologies = |texts: &[String]| -> Vec<Topology> {
            let segment = |(domain, segment): (&str, &str)| (domain.to_owned(), segment.to_owned());
            texts.iter().map(|text| Topology { segments: fields(text).into_iter().map(segment).collect() }).collect()
        };
        Ok(ClusterVolumeSpec {
            group: self.group.clone().unwrap_or_default(),
            access_mode,
            availability: self.availability.as_deref().unwrap_or_default().parse()?,
            secrets: secrets
                .map(|(key, secret)| VolumeSecret { key: key.to_owned(), secret: secret.to_owned() })
                .collect(),
            capacity_range: Some(CapacityRange {
                required_bytes: optional_size(self.required_bytes.as_deref())?,
                limit_bytes: optional_size(self.limit_bytes.as_deref())?,
            }),
            accessibility_requirements: Some(TopologyRequirement {
                requisite: topologies(&self.topology_required),
                preferred: topologies(&self.topology_preferred),
            }),
        })
    }
}

/// A table row of `skep volume ls --cluster`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ClusterVolumeRow<'a> {
    name: &'a str,
    group: &'a str,
    driver: &'a str,
    availability: &'static str,
    status: String,
}

impl<'a> ClusterVolumeRow<'a> {
    fn new(volume: &'a Volume, cluster: &'a ClusterVolume) -> Self {
        let status = match (&cluster.info, cluster.publish_status.len()) {
            (None, _) => "pending creation".to_owned(),
            (Some(_), 0) => "created".to_owned(),
            (Some(_), 1) => "in use (1 node)".to_owned(),
            (Some(_), nodes) => format!("in use ({nodes} nodes)"),
        };
        let group = &cluster.spec.group;
        let availability = cluster.spec.availability.as_str();
        Self { name: &volume.name, group, driver: &volume.driver, availability, status }
    }
}

pub(crate) async fn run(client: &Client, command: VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Create { name, driver, options, labels, cluster } => {
            let request = VolumeCreate {
                name,
                driver,
                driver_opts: to_map(&options),
                labels: to_map(&labels),
                cluster_volume_spec: if *cluster == ClusterVolumeArgs::default() {
                    None
                } else {
                    Some(cluster.spec()?)
                },
            };
            let created: Volume = client.post_json("/volumes/create", &request).await?;
            print_line(&created.name)
        }
        VolumeCommand::Update { availability, volume } => {
            let path = format!("/volumes/{}", escape(&volume));
            let Volume { cluster_volume, .. } = client.get(&path).await?;
            let Some(ClusterVolume { mut spec, version, .. }) = cluster_volume else {
                anyhow::bail!("cannot update volume {volume}: it is not a cluster volume")
            };
            spec.availability = availability.parse()?;
            client.put(&format!("{path}?version={}", version.index), &VolumeUpdate { spec: Some(spec) }).await?;
            print_line(&volume)
        }
        VolumeCommand::Ls { cluster: true, list } => {
            let VolumeList { volumes, .. } = client.get(&format!("/volumes?{}", list.query()?)).await?;
            let rows = volumes
                .iter()
                .filter_map(|volume| Some(ClusterVolumeRow::new(volume, volume.cluster_volume.as_ref()?)));
            let rows: Vec<_> = rows.collect();
            let columns = [
                ("Name", "VOLUME NAME"),
                ("Group", "GROUP"),
                ("Driver", "DRIVER"),
                ("Availability", "AVAILABILITY"),
                ("Status", "STATUS"),
            ];
            list.print_sorted("Name", &columns, &rows)
        }
        VolumeCommand::Ls { cluster: false, list } => copies::list(client, &list).await,
        VolumeCommand::Inspect { volumes, format } => copies::inspect(client, &volumes, &format).await,
        VolumeCommand::Rm(args) => removal::remove(client, &args).await,
        VolumeCommand::Trash { format } => trash::list(client, format).await,
        VolumeCommand::Move(args) => relocation::move_volume(client, args).await,
        VolumeCommand::Rename { volume, new_name } => {
            let path = format!("{}/{}/rename", copies::VOLUMES_PATH, escape(&volume));
            client.update(&path, &RenameRequest { name: new_name.clone() }).await?;
            print_line(&new_name)
        }
        VolumeCommand::Prune(args) => prune::run_volumes(client, &args).await,
    }
}
