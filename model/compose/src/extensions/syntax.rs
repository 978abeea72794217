//! The keys that Skep adds to Compose files.
//!
//! The doc comments of the fields are written for users: they become the reference, and the hints of editors.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use skep_model::csi_volume::{BlockAccess, Scope, Sharing};
use skep_model::node::Availability;
use skep_model::units::{ByteSize, Nanos};

use super::shape::{Form, Key, Keys, Located, Parse, Shape, Texts, keys};
use crate::document::{YamlField, YamlMapReader};
use crate::values::parse_enum;

keys! {
    /// The extensions of a whole application.
    struct ProjectExtensions {
        /// Makes `skep up` and each push try a release on a copy of the data before they deploy it.
        ///
        /// ```yaml
        /// x-rehearse: true
        /// ```
        ///
        /// The cluster stores this rule, so it also holds for an older `skep`. See [Rehearse an update](../guide/rehearsals.md).
        rehearse as "x-rehearse": bool,
        /// Lets the cluster rehearse and deploy newer images of the same tags by itself.
        ///
        /// ```yaml
        /// x-patches: { window: "0 4 * * TUE", timezone: Europe/Berlin }
        /// ```
        ///
        /// The short form is `true`. See [Patch without a person](../guide/rehearsals.md#patch-without-a-person).
        patches as "x-patches": Option<Located<Form<bool, PatchKeys>>>,
    }

    #[derive(Default)]
    struct PatchKeys {
        /// A cron expression for the start of a window of two hours. Default: `0 4 * * TUE`.
        window: Option<String>,
        /// A time zone such as `Europe/Berlin`. Default: UTC.
        timezone: Option<String>,
        /// The time for which a tag must have had its new digest. Default: `72h`.
        min_age as "min-age": Option<Nanos>,
    }

    /// The extensions of a service.
    struct ServiceExtensions {
        /// The domains under which the cluster serves the service, with HTTPS.
        ///
        /// ```yaml
        /// services:
        ///   web:
        ///     image: shop-web
        ///     x-routes:
        ///       - shop.example.com:8000
        ///       - { host: www.shop.example.com, redirect: shop.example.com }
        ///       - { host: shop.example.com, path: /login, port: 8000, rate_limit: 10/m }
        /// ```
        ///
        /// The short form is `HOST[/PATH]:PORT`. An override file adds its routes to the list, and merges those with
        /// the same host and path. See [Domains and HTTPS](../guide/domains.md).
        routes as "x-routes": Vec<Located<Form<String, RouteKeys>>>,
        /// Makes the service a job that runs at the times of a cron expression.
        ///
        /// ```yaml
        /// services:
        ///   cleanup:
        ///     image: shop-api
        ///     x-schedule: "0 3 * * *"
        ///   report:
        ///     image: shop-api
        ///     x-schedule: { cron: "0 8 * * MON", timezone: Europe/Berlin, timeout: 30m }
        /// ```
        ///
        /// Compose's own section `jobs` does the same, but not in a stack. See [Schedule a job](../guide/jobs.md).
        schedule as "x-schedule": Option<Located<Form<String, ScheduleKeys>>>,
        /// Lets the number of replicas follow the load.
        ///
        /// ```yaml
        /// services:
        ///   web:
        ///     image: shop-web
        ///     x-autoscale: { min: 2, max: 10, cpu: 70% }
        /// ```
        ///
        /// Set `cpu`, `requests` or both. See [Scale and balance](../guide/scaling.md).
        autoscale as "x-autoscale": Option<Located<AutoscaleKeys>>,
        /// Guarantees that a replica never runs twice, even if its node is cut off. A failover needs this.
        ///
        /// ```yaml
        /// services:
        ///   db:
        ///     image: postgres:17
        ///     x-exclusive: true
        /// ```
        ///
        /// The price: the task is killed if the managers have no quorum for 15 s. See [Data](../guide/data.md).
        exclusive as "x-exclusive": bool,
        /// Restarts a container whenever it becomes unhealthy, one replica at a time.
        ///
        /// ```yaml
        /// services:
        ///   worker:
        ///     image: shop-worker
        ///     healthcheck: { test: ./check-queue }
        ///     x-restart-unhealthy: true
        /// ```
        ///
        /// Use it for a program that hangs now and then. If the check also fails while another service is away, the
        /// restarts interrupt work that would have gone on. Stacks always replace unhealthy tasks.
        restart_unhealthy as "x-restart-unhealthy": bool,
        /// A check that decides whether a running task gets connections. A task that fails it is not a problem.
        ///
        /// ```yaml
        /// services:
        ///   web:
        ///     image: shop-web
        ///     x-ready: { path: /ready, port: 8000 }
        ///   queue:
        ///     image: shop-queue
        ///     x-ready: { test: [CMD, is-leader], interval: 2s }
        /// ```
        ///
        /// A task that fails it is left out of the service's address, routes and published ports, and loses the
        /// connections that came through them. Set `path` or `test`. See [Readiness](services.md#readiness).
        ready as "x-ready": Option<Located<ReadyKeys>>,
    }

    /// The extensions of an entry in `ports`.
    struct PortExtensions {
        /// The only addresses and subnets that may connect to a published port.
        ///
        /// ```yaml
        /// services:
        ///   db:
        ///     image: postgres:17
        ///     ports:
        ///       - { target: 5432, published: 5432, x-allow: [192.0.2.0/24, "2001:db8::/32"] }
        /// ```
        ///
        /// Docker Compose ignores this key. See [Who can reach published ports](../guide/networks.md#who-can-reach-published-ports).
        allow as "x-allow": Option<Located<Texts>>,
    }

    /// The extensions of a volume, or of the mount of a directory that becomes one.
    struct PolicyExtensions {
        /// The times and the method of the volume's backups. `false` turns them off.
        ///
        /// ```yaml
        /// services:
        ///   db:
        ///     image: postgres:17
        ///     volumes: ["pgdata:/var/lib/postgresql/data"]
        /// volumes:
        ///   pgdata:
        ///     x-backup: { schedule: "0 * * * *", keep: { hourly: 48, daily: 30 } }
        /// ```
        ///
        /// After `skep backup init`, every volume has daily backups, also without this key. See
        /// [Data](../guide/data.md).
        backup as "x-backup": Option<Located<Form<bool, BackupKeys>>>,
        /// Keeps a copy of the volume on another node, which can take over.
        ///
        /// ```yaml
        /// services:
        ///   db:
        ///     image: postgres:17
        ///     x-exclusive: true
        ///     volumes: ["pgdata:/var/lib/postgresql/data"]
        /// volumes:
        ///   pgdata:
        ///     x-standby: { every: 1m, failover: { max-loss: 5m } }
        /// ```
        ///
        /// A failover loses the writes since the last update of the copy. See [Data](../guide/data.md).
        standby as "x-standby": Option<StandbyKeys>,
    }

    /// The extensions that only a top-level volume can have.
    struct VolumeExtensions {
        /// Gives each replica its own volume, with its own backups. The replicas can then run on different nodes.
        ///
        /// ```yaml
        /// services:
        ///   search:
        ///     image: shop-search
        ///     deploy: { replicas: 3 }
        ///     volumes: ["index:/data"]
        /// volumes:
        ///   index:
        ///     x-per-replica: true
        /// ```
        ///
        /// Without this key, `skep up` shares a volume, as Compose does. `false` confirms that several replicas may
        /// write to the same files. See [Shared volumes](volumes.md#shared-volumes).
        per_replica as "x-per-replica": Option<bool>,
        /// Makes the volume a cluster volume, which a CSI driver attaches to the node of its task.
        ///
        /// ```yaml
        /// volumes:
        ///   uploads:
        ///     driver: csi.example.com
        ///     x-cluster-spec:
        ///       access_mode: { scope: single, sharing: onewriter, mount_volume: {} }
        ///       capacity_range: { required_bytes: 10g }
        /// ```
        ///
        /// Docker Swarm has the same key. See [Volumes](../guide/volumes.md).
        cluster_spec as "x-cluster-spec": Option<ClusterSpecKeys>,
    }

    struct RouteKeys {
        /// The DNS name. `*.example.com` matches one more label.
        host: String,
        /// A prefix of the path: `/api` matches `/api/users`, but not `/apiary`. Default: all paths.
        path: Option<String>,
        /// The container's HTTP port. Required, except for a redirect.
        port: Option<u16>,
        /// Whether the container speaks HTTPS on that port. Any certificate is accepted.
        container_https: bool,
        /// The target of a permanent redirect: a URL, or a host name, which keeps the path and query.
        redirect: Option<String>,
        /// Whether `path` is removed from requests.
        strip_prefix: bool,
        /// Whether `/admin` also matches `/admin.php`, as in Traefik.
        plain_prefix: bool,
        /// The secret with the users who have access: lines of `USER:PASSWORD`, or from `htpasswd`.
        basic_auth: Option<Located<String>>,
        /// A service that decides about each request, such as Authelia.
        forward_auth: Option<ForwardAuthKeys>,
        /// The addresses and subnets of the clients that have access. Default: all.
        allow: Option<Located<Texts>>,
        /// The most requests of one client to one node: `20/s`, `100/m` or `1000/h`.
        rate_limit: Option<Located<String>>,
        /// The most open requests and WebSockets of one client on one node.
        concurrency_limit: Option<NonZeroU32>,
        /// Headers to set in requests. An empty value removes a header.
        request_headers: BTreeMap<String, String>,
        /// Headers to set in responses. An empty value removes a header.
        response_headers: BTreeMap<String, String>,
        /// The largest body of a request. Larger ones get status 413. Default: no limit.
        max_body: Option<ByteSize>,
        /// The longest time from the end of a request to the start of its response. Default: `60s`, or `idle_timeout`
        /// for gRPC.
        response_timeout: Option<Nanos>,
        /// How long a body or a WebSocket may transfer nothing. Default: `1h`, or `60s` if the client stalls.
        idle_timeout: Option<Nanos>,
        /// The time that a stopping task gets for its open requests. Default: `30s`.
        drain_timeout: Option<Nanos>,
        /// Keeps a client with one task: `true`, or the name of the cookie.
        sticky: Option<Sticky>,
        /// Whether responses are compressed for clients that accept it.
        compress: bool,
        /// Whether a release stays even if more requests to this route fail since it.
        no_rollback: bool,
        /// Whether the route serves plain HTTP, without a certificate.
        http_only: bool,
        /// The secret with your own certificate chain and key, in PEM format. Default: the cluster obtains one.
        certificate: Option<Located<String>>,
    }

    struct ForwardAuthKeys {
        /// A service of this file, or the full name of another. It needs a route or a published port.
        service: String,
        /// The HTTP port of that service.
        port: u16,
        /// The path and query of the check. Default: `/`.
        path: Option<String>,
        /// The headers of its answer that are added to the request, such as `Remote-User`.
        headers: Texts,
    }

    struct ScheduleKeys {
        /// A cron expression such as `0 3 * * *`. With six fields, the first is the second.
        cron: String,
        /// A time zone such as `Europe/Berlin`. Default: UTC.
        timezone: Option<String>,
        /// Whether a run may start before the previous one has ended. Otherwise, it waits.
        overlap: bool,
        /// The time after which a run is stopped, and counts as failed. Default: no limit.
        timeout: Option<Nanos>,
    }

    struct ReadyKeys {
        /// The path of an HTTP request, such as `/ready`. The task is ready if the status is from 200 to 399.
        path: Option<String>,
        /// The container's port for `path`. Default: the one port that the routes and published ports lead to.
        port: Option<u16>,
        /// A command in the container, written as in `healthcheck`. The task is ready if it exits with code 0.
        test: Option<Form<String, Vec<String>>>,
        /// The time between two checks. Default: `1s`.
        interval: Option<Nanos>,
        /// The time after which a check has failed. Default: `2s`.
        timeout: Option<Nanos>,
        /// The number of failures in a row after which the task is no longer ready. Default: 2.
        retries: Option<NonZeroU32>,
    }

    struct AutoscaleKeys {
        /// The lowest number of replicas. Default: 1.
        min: Option<String>,
        /// The highest number of replicas.
        max: String,
        /// A task's target usage, such as `70%`, of its CPU reservation, else its limit, else one CPU.
        cpu: Option<String>,
        /// The requests per second that a task should get through the service's routes.
        requests: Option<String>,
    }

    struct BackupKeys {
        /// A cron expression such as `0 3 * * *`. Default: daily.
        schedule: Option<String>,
        /// The time zone of `schedule`, such as `Europe/Berlin`. Default: UTC.
        timezone: Option<String>,
        /// The backups to keep. Default: `{ last: 3, hourly: 24, daily: 14, weekly: 8, monthly: 12 }`.
        keep: Option<KeepKeys>,
        /// Whether the files are read without a pause of the service. Such a backup is not consistent.
        live: bool,
        /// The longest pause of the service. Default: `10s`.
        max_pause as "max-pause": Option<Nanos>,
        /// A command that runs in the task first, such as a dump. If it fails, the backup fails.
        before: Option<Form<String, Vec<String>>>,
        /// A command that runs in the task afterwards, also after a failure.
        after: Option<Form<String, Vec<String>>>,
        /// The service that runs `before` and `after`. Default: the one that writes to the volume.
        service: Option<String>,
    }

    struct KeepKeys {
        /// The number of the latest backups.
        last: Option<u32>,
        /// The number of hours that keep their newest backup.
        hourly: Option<u32>,
        /// The number of days that keep their newest backup.
        daily: Option<u32>,
        /// The number of weeks that keep their newest backup.
        weekly: Option<u32>,
        /// The number of months that keep their newest backup.
        monthly: Option<u32>,
        /// The number of years that keep their newest backup.
        yearly: Option<u32>,
    }

    struct StandbyKeys {
        /// The interval between two updates of the copy, such as `1m`.
        every: Nanos,
        /// The longest pause of the service. Default: `10s`.
        max_pause as "max-pause": Option<Nanos>,
        /// Lets the copy take over by itself when the node is lost. Needs `x-exclusive`.
        failover: Option<FailoverKeys>,
    }

    struct FailoverKeys {
        /// The longest time whose writes you can lose, such as `5m`. An older copy does not take over.
        max_loss as "max-loss": Nanos,
    }

    struct ClusterSpecKeys {
        /// How tasks use the volume, such as `{ mount_volume: {} }`.
        access_mode: AccessModeKeys,
        /// A name that several volumes share. The source `group:NAME` mounts any one of them.
        group: Option<String>,
        /// Whether tasks may use the volume. Default: `active`.
        availability: Option<Availability>,
        /// The size that the driver should provide.
        capacity_range: Option<CapacityKeys>,
        /// The places from which the volume must be reachable.
        accessibility_requirements: Option<AccessibilityKeys>,
        /// The secrets that the driver gets.
        secrets: Vec<DriverSecretKeys>,
    }

    struct AccessModeKeys {
        /// Whether one node or several can use the volume at a time. Default: `single`.
        scope: Option<Scope>,
        /// Which tasks can use the volume at the same time. Default: `none`.
        sharing: Option<Sharing>,
        /// Provides a file system. Set either this or `block_volume`.
        mount_volume: Option<MountKeys>,
        /// Provides a block device. Write `{}`.
        block_volume: Option<BlockAccess>,
    }

    struct MountKeys {
        /// The type of the file system, such as `ext4`.
        fs_type: Option<String>,
        /// Options for the mount, such as `noatime`.
        mount_flags: Texts,
    }

    struct CapacityKeys {
        /// The smallest size, such as `10g`.
        required_bytes: Option<ByteSize>,
        /// The largest size.
        limit_bytes: Option<ByteSize>,
    }

    struct AccessibilityKeys {
        /// The volume must be reachable from at least one of these places.
        requisite: Vec<TopologyKeys>,
        /// The places that the driver should try first.
        preferred: Vec<TopologyKeys>,
    }

    struct TopologyKeys {
        /// A place in the driver's terms, such as `{ zone: fra1 }`.
        segments: BTreeMap<String, String>,
    }

    struct DriverSecretKeys {
        /// The name under which the driver expects the secret.
        key: String,
        /// A secret of this file, or the full name of another.
        secret: String,
    }
}

/// The value of `sticky`.
pub(crate) enum Sticky {
    Enabled(bool),
    Cookie(String),
}

impl Parse for Sticky {
    fn shape() -> Shape {
        Form::<bool, String>::shape()
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.flag().map(Self::Enabled).or_else(|_| field.text().map(Self::Cookie))
    }
}

impl Keys for BlockAccess {
    fn keys() -> Vec<Key> {
        Vec::new()
    }

    fn take(_: &YamlField<'_>, _: &mut YamlMapReader<'_>) -> anyhow::Result<Self> {
        Ok(Self {})
    }
}

impl Parse for Availability {
    fn shape() -> Shape {
        Shape::Choice(&["active", "pause", "drain"])
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.with_location(field.text()?.parse().map_err(Into::into))
    }
}

impl Parse for Scope {
    fn shape() -> Shape {
        Shape::Choice(&["single", "multi"])
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.with_location(parse_enum("scope", &field.text()?))
    }
}

impl Parse for Sharing {
    fn shape() -> Shape {
        Shape::Choice(&["none", "readonly", "onewriter", "all"])
    }

    fn parse(field: &YamlField<'_>) -> anyhow::Result<Self> {
        field.with_location(parse_enum("sharing", &field.text()?))
    }
}

keys! {
    /// An entry of `x-environments`.
    struct EnvironmentKeys {
        /// The name of a context, or the address of a cluster.
        context: Option<String>,
        /// The name of the application. Default: `PROJECT-ENVIRONMENT`. The entry `default` cannot have one.
        name: Option<String>,
    }
}

/// Describes `x-environments`. A command only parses the entry of its own environment.
pub(crate) fn environments_key() -> Key {
    let doc = &[
        "The cluster and the name of each environment. The entry `default` is for commands without `--env`.",
        "",
        "```yaml",
        "x-environments:",
        "   default: { context: production }",
        "   staging: { context: test, name: shop-next }",
        "```",
    ];
    Key { name: "x-environments", doc, shape: Shape::Section(EnvironmentKeys::shape().into()), is_required: false }
}

/// Describes `x-command`, which is parsed together with Compose's own sources of a value.
pub(crate) fn command_key() -> Key {
    let doc = &[
        "A command that prints the value. It runs on your computer, without a shell.",
        "",
        "```yaml",
        "secrets:",
        "   db_password: { x-command: [pass, show, shop/db] }",
        "```",
        "",
        "See [Secrets](../guide/secrets.md).",
    ];
    Key::of::<Texts>("x-command", doc)
}
