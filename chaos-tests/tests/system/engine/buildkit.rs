//! Tests BuildKit builds and Compose with Docker's unmodified plugins from Debian.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, has_docker, require_root, skip, wait_until};

/// Directories in which Debian's packages or `scripts/bootstrap` install plugins.
const PLUGINS: [&str; 4] = [
    concat!(env!("CARGO_MANIFEST_DIR"), "/../target/cli-plugins"),
    "/usr/libexec/docker/cli-plugins",
    "/usr/lib/docker/cli-plugins",
    "/usr/local/lib/docker/cli-plugins",
];

/// A host with a busybox image, and a `docker` client with plugins.
struct BuildFixture {
    cluster: TestCluster,
    config: PathBuf,
    context: PathBuf,
}

impl BuildFixture {
    /// Starts the host. Returns `None` if the `docker` client or its plugins are not installed.
    fn new() -> Option<Self> {
        if !has_docker() {
            return None;
        }
        let found = |name: &str| PLUGINS.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.exists());
        let (Some(buildx), Some(compose)) = (found("docker-buildx"), found("docker-compose")) else {
            skip("docker's plugins buildx and compose are not installed");
            return None;
        };
        // Some tests need a second host.
        let cluster = TestCluster::new(2);
        cluster.host(1).start_daemon();
        cluster.host(1).import_busybox();
        let (config, context) = (cluster.host(1).dir().join("docker"), cluster.host(1).dir().join("context"));
        fs::create_dir_all(config.join("cli-plugins")).unwrap();
        fs::create_dir(&context).unwrap();
        symlink(buildx, config.join("cli-plugins/docker-buildx")).unwrap();
        symlink(compose, config.join("cli-plugins/docker-compose")).unwrap();
        Some(Self { cluster, config, context })
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.context.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Returns a `docker` command that runs in the directory of the build context.
    fn client(&self, args: &[&str]) -> Command {
        let mut client = Command::new("docker");
        client.env("DOCKER_CONFIG", &self.config).env("DOCKER_HOST", self.cluster.host(1).socket()).args(args);
        client.env_remove("DOCKER_BUILDKIT").env("BUILDKIT_PROGRESS", "plain").current_dir(&self.context);
        client.stdin(Stdio::null());
        client
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        let output = self.client(args).output().expect("docker is installed");
        CommandOutput {
            success: output.status.success(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs the `docker` client and returns its output and errors. Panics if it fails.
    fn docker(&self, args: &[&str]) -> String {
        let ran = self.run(args);
        assert!(ran.success, "docker {args:?}: {}{}\n{}", ran.stdout, ran.stderr, self.cluster.host(1).log());
        ran.stdout + &ran.stderr
    }

    fn fails(&self, args: &[&str], want: &str) {
        let ran = self.run(args);
        let printed = ran.stdout + &ran.stderr;
        assert!(!ran.success && printed.contains(want), "docker {args:?} should print {want:?}: {printed}");
    }
}

const STAGES: &str = r#"
FROM busybox AS words
ARG WORD=none
RUN echo $WORD > /word; echo said; echo wrong >&2
FROM other AS secrets
RUN --mount=type=secret,id=pass,required cp /run/secrets/pass /pass
FROM busybox
WORKDIR /work
COPY . .
COPY --from=words /word .
COPY --from=secrets /pass .
COPY --from=lib part lib/
RUN --mount=from=lib,target=/lib2 cat /lib2/part > seen
LABEL colour=red
CMD ["find", ".", "-type", "f"]
"#;

#[test]
fn docker_client_builds_with_buildkit() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    fixture.write("elsewhere/own.Dockerfile", STAGES);
    fixture.write("app/.dockerignore", "*.log\n!kept.log\nsecret\n");
    for file in ["app/a.txt", "app/b.log", "app/kept.log", "app/secret/key", "app/deep/er/c", "lib/part"] {
        fixture.write(file, file);
    }
    fixture.write("pass", "hush");
    let build = [
        "build",
        "-t",
        "one",
        "-t",
        "two:x",
        "-f",
        "elsewhere/own.Dockerfile",
        "--build-arg",
        "WORD=spoken",
        "--secret",
        "id=pass,src=pass",
        "--build-context",
        "lib=lib",
        "--build-context",
        "other=docker-image://busybox",
        "--label",
        "size=big",
        "--iidfile",
        "iid",
        "app",
    ];
    let printed = fixture.docker(&build);
    for part in
        ["using docker driver", "[words 2/2] RUN echo $WORD", "said", "wrong", "naming to docker.io/library/one:latest"]
    {
        assert!(printed.contains(part), "{part:?} is missing in the output: {printed}");
    }
    let host = fixture.cluster.host(1);
    let mut files: Vec<_> = host.ok(&["run", "--rm", "two:x"]).lines().map(str::to_owned).collect();
    files.sort();
    let want = ["./.dockerignore", "./a.txt", "./deep/er/c", "./kept.log", "./lib/part", "./pass", "./seen", "./word"];
    assert_eq!(files, want);
    let id = fs::read_to_string(fixture.context.join("iid")).unwrap();
    let inspected = host.ok(&["image", "inspect", &id, "--format", "{{.RepoTags}} {{.Config.Labels}}"]);
    assert_eq!(inspected.trim(), "[one:latest two:x] map[colour:red size:big]");
    let again = fixture.docker(&build);
    assert_eq!(again.matches("CACHED").count(), 8, "{again}");
    assert_eq!(fs::read_to_string(fixture.context.join("iid")).unwrap(), id);
    // After a change to one file, only the steps that depend on it run again.
    fixture.write("app/a.txt", "other");
    let changed = fixture.docker(&build);
    assert_eq!(changed.matches("CACHED").count(), 3, "{changed}");
    assert_eq!(host.ok(&["run", "--rm", "one", "cat", "a.txt", "word", "pass"]), "otherspoken\nhush");
}

#[test]
fn failed_builds_report_the_cause_and_clean_up() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let host = fixture.cluster.host(1);
    fixture.write("Dockerfile", "FROM busybox AS base\nRUN echo before; exit 3\nFROM base AS fine\n");
    fixture.fails(&["build", "."], "did not complete successfully: exit code: 3");
    fixture.write("Dockerfile", "FROM busybox\nRUN true\nRANU true\n");
    fixture.fails(&["build", "."], "RANU");
    fixture.write("Dockerfile", "FROM busybox\nCOPY none /\n");
    fixture.fails(&["build", "."], "none");
    fixture.fails(&["build", "-f", "Nofile", "."], "Nofile");
    fixture.write("Dockerfile", "FROM busybox\nRUN --mount=type=secret,id=pass,required true\n");
    fixture.fails(&["build", "."], "pass: not found");
    fixture.fails(&["build", "--target", "nosuch", "."], "nosuch");
    fixture.fails(&["build", "--output", "type=registry", "."], "tag is needed");
    // If the client disconnects, the daemon removes the container of a step, even a silent step.
    fixture.write("Dockerfile", "FROM busybox\nRUN echo begun; sleep 1000\n");
    let client = fixture.client(&["build", "."]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let client = KillOnDrop(client);
    wait_until("the step runs", LIMIT, || {
        let list = host.ok(&["ps", "-q"]);
        (!list.is_empty(), list)
    });
    drop(client);
    wait_until("the step's container is removed", LIMIT, || {
        let list = host.ok(&["ps", "-a", "-q"]);
        (list.is_empty(), list)
    });
    wait_until("the temporary build files are removed", LIMIT, || {
        let left = fs::read_dir(host.data().join("tmp")).unwrap().count();
        (left == 0, left.to_string())
    });
}

#[test]
fn build_flags_select_contexts_cache_network_and_output() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    check_named_contexts_replace_stages_and_images(&fixture);
    check_no_cache_filter(&fixture);
    check_host_network_requires_an_entitlement(&fixture);
    check_output_is_exported_to_the_client(&fixture);
}

fn check_named_contexts_replace_stages_and_images(fixture: &BuildFixture) {
    fixture.write("lib/part", "part");
    // The first stage is not built, because a named build context replaces it.
    fixture
        .write("Dockerfile", "FROM busybox AS lib\nRUN false\nFROM busybox\nCOPY --from=lib part /\nCMD cat /part\n");
    fixture.docker(&["build", "--build-context", "lib=lib", "-t", "replaced", "."]);
    assert_eq!(fixture.cluster.host(1).ok(&["run", "--rm", "replaced"]), "part");
    fixture.write("Dockerfile", "FROM busybox\nCOPY lib/part /\n");
    fixture.docker(&["build", "--build-context", "busybox=docker-image://scratch", "--output", "got", "."]);
    assert_eq!(fs::read_dir(fixture.context.join("got")).unwrap().count(), 1);
}

fn check_no_cache_filter(fixture: &BuildFixture) {
    let random = "cat /proc/sys/kernel/random/uuid";
    let lines = format!(
        "FROM busybox AS one\nRUN {random} > /one\nFROM busybox AS two\nRUN {random} > /two\n\
         FROM busybox\nCOPY --from=one /one /\nCOPY --from=two /two /\nCMD cat /one /two\n"
    );
    fixture.write("Dockerfile", &lines);
    let build = |flags: &[&str]| {
        fixture.docker(&[&["buildx", "build", "-t", "stages"], flags, &["."]].concat());
        let printed = fixture.cluster.host(1).ok(&["run", "--rm", "stages"]);
        printed.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let (first, again) = (build(&[]), build(&["--no-cache-filter", "one"]));
    assert!(first[0] != again[0] && first[1] == again[1], "{first:?} {again:?}");
}

/// A Dockerfile may come from an untrusted author, so it cannot use the host's network without
/// permission.
fn check_host_network_requires_an_entitlement(fixture: &BuildFixture) {
    let own = fixture.cluster.host(1).exec("readlink", &["/proc/self/ns/net"]).stdout;
    fixture.write("Dockerfile", "FROM busybox\nRUN --network=host readlink /proc/self/ns/net\n");
    fixture.fails(&["build", "."], "--allow network.host");
    let printed = fixture.docker(&["build", "--allow", "network.host", "."]);
    assert!(printed.contains(own.trim()), "{printed}");
    // Cached steps need the entitlement `network.host`, too.
    fixture.fails(&["build", "."], "--allow network.host");
    fixture.fails(
        &["build", "--allow", "security.insecure", "."],
        "granting entitlement security.insecure is not allowed",
    );
    fixture.write("Dockerfile", "FROM busybox\nRUN --security=insecure true\n");
    fixture.fails(&["build", "."], "--security");
    // `--network host` implies the entitlement `network.host`.
    fixture.write("Dockerfile", "FROM busybox\nRUN echo all; readlink /proc/self/ns/net\n");
    let printed = fixture.docker(&["build", "--network", "host", "."]);
    assert!(printed.contains(own.trim()), "{printed}");
}

fn check_output_is_exported_to_the_client(fixture: &BuildFixture) {
    fixture.write("Dockerfile", "FROM busybox AS made\nRUN mkdir -p /out/d && echo x > /out/d/f && chmod 750 /out/d/f && ln -s f /out/d/l\nFROM scratch\nCOPY --from=made /out /\n");
    fixture.docker(&["build", "--output", "got", "."]);
    let got = fixture.context.join("got");
    assert_eq!(fs::read_to_string(got.join("d/l")).unwrap(), "x\n");
    assert_eq!(fs::read_link(got.join("d/l")).unwrap(), Path::new("f"));
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(got.join("d/f")).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o750);
    fixture.docker(&["build", "--output", "type=tar,dest=got.tar", "."]);
    let listed = Command::new("tar").arg("tf").arg(fixture.context.join("got.tar")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&listed.stdout), "d/\nd/f\nd/l\n");
}

/// A Dockerfile whose first stage runs on the build platform and creates a file for the target
/// platform.
const MULTI_PLATFORM_DOCKERFILE: &str = r#"
FROM --platform=$BUILDPLATFORM busybox AS made
ARG TARGETARCH
RUN echo "for $TARGETARCH" > /for
FROM scratch
COPY --from=made /for /
CMD ["/for"]
"#;

#[test]
fn multi_platform_image_is_built_and_pushed() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let host = fixture.cluster.host(1);
    host.start_registry();
    fixture.write("Dockerfile", MULTI_PLATFORM_DOCKERFILE);
    let build = ["buildx", "build", "--platform", "linux/amd64,linux/arm64"];
    let printed = fixture.docker(&[&build[..], &["-t", "both:1", "."]].concat());
    assert!(
        printed.contains("[linux/amd64 made 2/2] RUN") && printed.contains("[linux/arm64 made 2/2] RUN"),
        "{printed}"
    );
    let tree = fixture.docker(&["image", "ls", "--tree", "both"]);
    assert!(tree.contains("linux/amd64") && tree.contains("linux/arm64"), "{tree}");
    let content = |image: &str, platform: &str| {
        let name = fixture.docker(&["create", "--platform", platform, image]).lines().last().unwrap().to_owned();
        fixture.docker(&["cp", &format!("{name}:/for"), "got"]);
        fixture.docker(&["rm", &name]);
        fs::read_to_string(fixture.context.join("got")).unwrap()
    };
    assert_eq!(content("both:1", "linux/amd64"), "for amd64\n");
    assert_eq!(content("both:1", "linux/arm64"), "for arm64\n");
    // The image can also be exported to an archive, or pushed to a registry.
    fixture.docker(&[&build[..], &["-t", "both:2", "-o", "type=oci,dest=both.tar", "."]].concat());
    assert_eq!(fixture.docker(&["load", "-i", "both.tar"]).trim(), "Loaded image: both:2");
    assert_eq!(content("both:2", "linux/arm64"), "for arm64\n");
    let name = "10.77.0.1:5000/both:3";
    fixture.docker(&[&build[..], &["-t", name, "--push", "."]].concat());
    fixture.docker(&["image", "rm", name]);
    fixture.docker(&["pull", "--platform", "linux/arm64", name]);
    assert_eq!(content(name, "linux/arm64"), "for arm64\n");
    // The classic builder supports several platforms, too.
    host.ok(&[
        "build",
        "--platform",
        "linux/arm64,linux/amd64",
        "-t",
        "both:4",
        &fixture.context.display().to_string(),
    ]);
    assert_eq!(content("both:4", "linux/amd64") + &content("both:4", "linux/arm64"), "for amd64\nfor arm64\n");
    fixture.fails(&[&build[..], &["-o", "files", "."]].concat(), "several platforms");
}

#[test]
fn build_cache_is_shared_through_a_registry() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let (first_host, second_host) = (fixture.cluster.host(1), fixture.cluster.host(2));
    first_host.start_registry();
    second_host.start_daemon();
    first_host.ok(&["tag", "busybox", "10.77.0.1:5000/busybox"]);
    first_host.ok(&["push", "10.77.0.1:5000/busybox"]);
    fixture.write("file", "content");
    let random = "cat /proc/sys/kernel/random/uuid";
    let lines = format!(
        "FROM 10.77.0.1:5000/busybox AS made\nENV A=b\nCOPY file /\nRUN {random} > /made\n\
         FROM 10.77.0.1:5000/busybox\nCOPY --from=made /made /\nRUN {random} > /own\nCMD cat /made /own\n"
    );
    fixture.write("Dockerfile", &lines);
    let build = |host: &Host, flags: &[&str]| {
        let args = [&["buildx", "build", "-t", "app"], flags, &["."]].concat();
        let output = fixture.client(&args).env("DOCKER_HOST", host.socket()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{printed}");
        (printed, host.ok(&["run", "--rm", "app"]))
    };
    let cache = "type=registry,ref=10.77.0.1:5000/cache";
    let (_, first) = build(first_host, &["--cache-to", &format!("{cache},mode=max")]);
    let (printed, again) = build(second_host, &["--cache-from", cache]);
    assert_eq!(again, first, "{printed}");
    assert_eq!(printed.matches("CACHED").count(), 4, "{printed}");
    // Without `--cache-from`, the steps run again.
    second_host.ok(&["builder", "prune", "-f"]);
    assert_ne!(build(second_host, &[]).1, first);
    // With an inline cache, the pushed image itself is the cache source.
    fixture.write("Dockerfile", &format!("FROM 10.77.0.1:5000/busybox\nRUN {random} > /own\nCMD cat /own\n"));
    let name = "10.77.0.1:5000/app";
    let (_, first) = build(first_host, &["--no-cache", "--cache-to", "type=inline", "-t", name]);
    first_host.ok(&["push", name]);
    let (printed, again) = build(second_host, &["--cache-from", name]);
    assert_eq!(again, first, "{printed}");
    let (printed, _) = build(second_host, &["--cache-from", "type=registry,ref=10.77.0.1:5000/none"]);
    assert!(
        printed.contains("importing cache manifest from 10.77.0.1:5000/none") && printed.contains("not found"),
        "{printed}"
    );
    fixture.fails(&["buildx", "build", "--cache-to", "type=local,dest=x", "."], "type=local is not supported");
}

#[test]
fn build_cache_is_pruned_by_age_and_size() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let build = |id: &str, megabytes: u32| {
        let fill = format!("head -c {megabytes}m /dev/zero > /c/file");
        fixture.write("Dockerfile", &format!("FROM busybox\nRUN --mount=type=cache,id={id},target=/c {fill}\n"));
        fixture.docker(&["buildx", "build", "."]);
    };
    let cache_sizes_mb = || {
        let usage = fixture.cluster.host(1).api().get("/system/df?type=build-cache&verbose=true").unwrap().body;
        let items = usage["BuildCacheUsage"]["Items"].as_array().unwrap().clone();
        let mounts = items.iter().filter(|item| item["Type"] == "exec.cachemount");
        mounts.map(|item| item["Size"].as_u64().unwrap() >> 20).collect::<Vec<_>>()
    };
    build("old", 9);
    build("new", 5);
    fixture.docker(&["buildx", "prune", "-f", "--filter", "until=1h"]);
    assert_eq!(cache_sizes_mb().iter().sum::<u64>(), 14);
    fixture.docker(&["buildx", "prune", "-f", "--keep-storage", "8mb"]);
    assert_eq!(cache_sizes_mb(), [5], "the most recently used cache is kept");
    fixture.docker(&["builder", "prune", "-f"]);
    assert!(cache_sizes_mb().is_empty());
}

#[test]
fn provenance_survives_push_pull_save_and_load() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let (first_host, second_host) = (fixture.cluster.host(1), fixture.cluster.host(2));
    first_host.start_registry();
    second_host.start_daemon();
    fixture.write("Dockerfile", "FROM busybox\nARG WORD\nRUN echo $WORD > /word\n");
    let attestations = |host: &Host, query: &str| {
        let path = format!("/images/10.77.0.1:5000/app/attestations?statement=true{query}");
        host.api().get(&path).unwrap().body
    };
    let name = "10.77.0.1:5000/app";
    let build = ["buildx", "build", "--build-arg", "WORD=spoken", "-t", name];
    // By default, an image that is not pushed has no attestations.
    fixture.docker(&[&build[..], &["."]].concat());
    assert_eq!(attestations(first_host, ""), serde_json::json!([]));
    fixture.docker(&[&build[..], &["--provenance", "mode=max", "--push", "--metadata-file", "told", "."]].concat());
    let provenance = attestations(first_host, "&type=https://slsa.dev/provenance/v0.2");
    let statement = &provenance[0]["Statement"];
    assert_eq!(statement["predicate"]["invocation"]["parameters"]["args"]["build-arg:WORD"], "spoken", "{provenance}");
    let base = statement["predicate"]["materials"][0]["uri"].as_str().unwrap();
    assert!(base.starts_with("pkg:docker/busybox@latest?platform=linux%2F"), "{base}");
    assert_eq!(attestations(first_host, "&type=https://spdx.dev/Document"), serde_json::json!([]));
    // As with BuildKit, the pushed attestation contains a reference to the image's manifest.
    let index = second_host.exec(
        "curl",
        &[
            "-s",
            "http://10.77.0.1:5000/v2/app/manifests/latest",
            "-H",
            "Accept: application/vnd.oci.image.index.v1+json",
        ],
    );
    let index: serde_json::Value = serde_json::from_str(&index.stdout).unwrap();
    let image = index["manifests"][0]["digest"].as_str().unwrap();
    assert_eq!(index["manifests"][1]["annotations"]["vnd.docker.reference.digest"], image, "{index}");
    let subject = statement["subject"][0]["digest"]["sha256"].as_str().unwrap();
    assert_eq!(image, format!("sha256:{subject}"));
    let metadata: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(fixture.context.join("told")).unwrap()).unwrap();
    let pinned = format!("{name}@{}", metadata["containerimage.digest"].as_str().unwrap());
    second_host.ok(&["pull", &pinned]);
    // Pulling, pushing and saving an image keeps its attestations unchanged.
    second_host.ok(&["pull", name]);
    assert_eq!(attestations(second_host, ""), provenance);
    let digests = |name: &str| second_host.ok(&["image", "inspect", "-f", "{{json .RepoDigests}}", name]);
    second_host.ok(&["tag", name, "10.77.0.1:5000/copy"]);
    second_host.ok(&["push", "10.77.0.1:5000/copy"]);
    let pinned: Vec<String> = serde_json::from_str(&digests(name)).unwrap();
    let pinned: std::collections::BTreeSet<_> =
        pinned.iter().filter_map(|name| name.split_once('@')).map(|(_, digest)| digest).collect();
    assert_eq!(pinned.len(), 1, "pushing must not change the digest: {pinned:?}");
    let saved = second_host.dir().join("saved").display().to_string();
    second_host.ok(&["save", "-o", &saved, name]);
    second_host.ok(&["image", "rm", "-f", name, "10.77.0.1:5000/copy"]);
    second_host.ok(&["load", "-i", &saved]);
    assert_eq!(attestations(second_host, ""), provenance);
    fixture.fails(&["buildx", "build", "--sbom", "true", "."], "attest:sbom is not supported");
}

/// A child process that is killed at the end of its test.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Killing fails if the process has already exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn steps_reach_the_client_s_ssh_agent() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let agent = fixture.context.join("agent");
    let serving = Command::new("ssh-agent").arg("-D").arg("-a").arg(&agent).stdout(Stdio::null()).spawn().unwrap();
    let _serving = KillOnDrop(serving);
    wait_until("the agent runs", LIMIT, || (agent.exists(), String::new()));
    let run = |program: &str, args: &[&str]| {
        let ran = Command::new(program).args(args).env("SSH_AUTH_SOCK", &agent).current_dir(&fixture.context).output();
        let ran = ran.expect("OpenSSH is installed (package openssh-client)");
        assert!(ran.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&ran.stderr));
        String::from_utf8_lossy(&ran.stdout).into_owned()
    };
    run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-C", "a key", "-f", "key"]);
    run("ssh-add", &["-q", "key"]);
    // The build needs `ssh-add` and its shared libraries to query the SSH agent.
    let libraries = run("ldd", &["/usr/bin/ssh-add"]);
    for path in libraries.split_whitespace().filter(|word| word.starts_with('/')).chain(["/usr/bin/ssh-add"]) {
        let inside = fixture.context.join(path.trim_start_matches('/'));
        fs::create_dir_all(inside.parent().unwrap()).unwrap();
        fs::copy(path, inside).unwrap();
    }
    fixture.write(
        "Dockerfile",
        "FROM busybox\nCOPY . /\nRUN --mount=type=ssh /usr/bin/ssh-add -l | grep 'a key'\nRUN test -z \"$SSH_AUTH_SOCK\" && ! ls /run/buildkit\n",
    );
    let socket = format!("default={}", agent.display());
    let printed = fixture.docker(&["build", "--ssh", &socket, "."]);
    assert!(printed.contains("a key (ED25519)"), "{printed}");
    // `skep up` offers the agent that a Compose file names.
    fixture.write("Dockerfile", "FROM busybox\nCOPY . /\nRUN --mount=type=ssh /usr/bin/ssh-add -l >/keys\n");
    fixture.write(".dockerignore", "agent");
    fixture.write("compose.yaml", "services: {job: {image: keys, build: {context: ., ssh: [default=./agent]}}}");
    let host = fixture.cluster.host(1);
    host.ok(&["up", "--detach", "-f", fixture.context.join("compose.yaml").to_str().unwrap()]);
    assert!(host.ok(&["run", "--rm", "keys", "cat", "/keys"]).contains("a key (ED25519)"));
    fixture.write("Dockerfile", "FROM busybox\nRUN --mount=type=ssh,required true\n");
    fixture.fails(&["build", "."], "SSH agent default: not found");
}

const PROJECT: &str = r#"
name: shop
services:
  web:
    build:
      context: .
      args: { WORD: hello }
      additional_contexts: { lib: ./lib }
    command: httpd -f -p 80 -h /www
    healthcheck: { test: wget -q -O - http://127.0.0.1/word, interval: 1s, retries: 20 }
    ports: ["127.0.0.1:8080:80"]
    configs: [{ source: settings, target: /etc/settings }]
  asks:
    image: busybox
    command: wget -q -O - http://web/word
    depends_on: { web: { condition: service_healthy } }
configs:
  settings: { content: "mode=fast" }
"#;

#[test]
fn compose_plugin_builds_and_starts_a_project() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    fixture.write("compose.yml", PROJECT);
    fixture.write("lib/part", "part");
    fixture.write(
        "Dockerfile",
        "FROM busybox\nARG WORD\nRUN mkdir /www && echo $WORD > /www/word\nCOPY --from=lib part /www/\n",
    );
    fixture.docker(&["compose", "up", "--build", "--wait", "--wait-timeout", "60", "web"]);
    let host = fixture.cluster.host(1);
    assert_eq!(host.curl("http://127.0.0.1:8080/part"), "part");
    assert_eq!(fixture.docker(&["compose", "exec", "-T", "web", "cat", "/etc/settings"]), "mode=fast");
    let printed = fixture.docker(&["compose", "up", "--no-log-prefix", "--exit-code-from", "asks", "asks"]);
    assert!(printed.contains("hello"), "{printed}");
    // The `skep` client can run Docker's CLI plugins, too.
    let config = fixture.config.display().to_string();
    assert!(host.ok(&["--config", &config, "buildx", "ls"]).contains("running"));
    let project = format!("{}/compose.yml", fixture.context.display());
    assert!(host.ok(&["--config", &config, "compose", "-f", &project, "ps"]).contains("shop-web-1"));
    assert!(host.fails(&["--config", &config, "composer", "up"]).contains("no plugin docker-composer"));
    fixture.docker(&["compose", "down", "-t", "0"]);
    assert!(host.ok(&["ps", "-a", "-q"]).is_empty());
}

#[test]
fn pruning_does_not_disturb_builds() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    fixture.write("Dockerfile", "FROM busybox AS first\nARG N\nRUN echo $N >/n\nFROM busybox\nCOPY --from=first /n /");
    let mut api = fixture.cluster.host(1).api();
    let mut prune = || assert_eq!(api.post("/images/prune", &serde_json::Value::Null).unwrap().status, 200);
    for number in [1, 2, 2, 3] {
        let mut build = fixture.client(&["build", "-q", "-t", "app", "--build-arg", &format!("N={number}"), "."]);
        let mut build = build.stdout(Stdio::null()).spawn().unwrap();
        while build.try_wait().unwrap().is_none() {
            prune();
        }
        assert!(build.wait().unwrap().success());
        assert_eq!(fixture.docker(&["run", "--rm", "app", "cat", "/n"]), format!("{number}\n"));
    }
    fixture.docker(&["build", "-q", "--build-arg", "N=4", "."]);
    prune();
    assert_eq!(fixture.docker(&["images", "-q", "--filter", "dangling=true"]), "");
}

/// Two services that share a context, and one that is built on another.
const SHARING: &str = r#"
services:
  base: {build: ., image: base}
  twin: {build: ., image: twin}
  child: {build: {context: ., dockerfile: child.Dockerfile, additional_contexts: {parent: "service:base"}}, image: child}
"#;

#[test]
fn newest_buildx_shares_contexts_and_results_and_clients_read_only_named_files() {
    require_root!();
    let Some(fixture) = BuildFixture::new() else { return };
    let host = fixture.cluster.host(1);
    host.start_registry();
    fixture.write("compose.yaml", SHARING);
    fixture.write("Dockerfile", "FROM busybox\nCOPY deep/er/named.txt /\n");
    fixture.write("child.Dockerfile", "FROM parent\nRUN cp /named.txt /child\n");
    fixture.write("deep/er/named.txt", "named");
    fixture.write("pgdata/table", "");
    std::os::unix::fs::chown(fixture.context.join("pgdata"), Some(999), None).unwrap();
    assert!(host.exec("chmod", &["700", fixture.context.join("pgdata").to_str().unwrap()]).success);

    // Without these capabilities, root cannot read the directory of the database.
    let run = |program: &Path, line: &str| {
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set", "-dac_override,-dac_read_search"]).arg(program).args(line.split(' '));
        command.env("DOCKER_CONFIG", &fixture.config).env("DOCKER_HOST", host.socket()).current_dir(&fixture.context);
        let output = command.env("SKEP_HOST", host.socket()).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let ok = |program: &Path, line: &str| {
        let (success, errors) = run(program, line);
        assert!(success, "{line}: {errors}");
    };
    let buildx = Path::new(PLUGINS[0]).join("newest/docker-buildx");
    let skep = skep_chaos_tests::program();
    ok(&buildx, "bake --pull=false");
    assert_eq!(host.ok(&["run", "--rm", "child", "cat", "/child"]), "named");
    ok(&buildx, "build --load --push -o type=tar,dest=../files.tar -t 10.77.0.1:5000/both .");
    assert!(fixture.context.join("../files.tar").metadata().unwrap().len() > 0);
    host.ok(&["rmi", "10.77.0.1:5000/both"]);
    host.ok(&["pull", "10.77.0.1:5000/both"]);

    assert!(run(&buildx, "history ls").1.contains("Skep's builder does not support"));
    ok(&buildx, "prune --force --max-used-space 1g");

    fixture.write("../triggers/Dockerfile", "FROM busybox\nENV FOLDER=deep\nONBUILD COPY deep/er /on\n");
    ok(&skep, "build -t triggers ../triggers");
    fixture.write("!odd", "");
    fixture.write("shared.txt", "");
    symlink("deep/er", fixture.context.join("link")).unwrap();
    symlink("../../shared.txt", fixture.context.join("deep/er/shared")).unwrap();
    let whole_path = format!("build --build-context again=. {}", fixture.context.display());
    let clients = [(&buildx, "build ."), (&skep, "build ."), (&buildx, &whole_path), (&skep, &whole_path)];

    let mut failures = Vec::new();
    for (text, clients) in [
        ("FROM busybox\nCOPY link/named.txt link /a/\nRUN cat /a/named.txt", &clients[..2]),
        ("FROM busybox\nCOPY d*/er/*.txt *.txt /\nRUN cat /named.txt /shared.txt", &clients[..3]),
        ("FROM busybox\nCOPY deep/*/shared !odd /\nRUN cat /shared /!odd", &clients[..2]),
        ("FROM busybox AS unused\nCOPY . /\nFROM busybox\nARG SOURCE=deep\nCOPY $SOURCE /", &clients[..2]),
        ("FROM triggers\nRUN --mount=src=$FOLDER,dst=/m cat /on/named.txt /m/er/named.txt", &clients[..]),
        ("FROM busybox\nCOPY --from=again deep /\nRUN cat /er/named.txt", &clients[2..]),
    ] {
        fixture.write("Dockerfile", text);
        for (program, line) in clients {
            if let (false, errors) = run(program, line) {
                failures.push(format!("{} {line} with {text:?}: {:?}", program.display(), errors.lines().last()));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");

    // A directory that the build needs is never left out, and the error names it.
    for source in [".", "pg*", "pgdata/*"] {
        fixture.write("Dockerfile", &format!("FROM busybox\nCOPY {source} /\n"));
        for (program, line) in clients {
            let (success, errors) = run(program, line);
            assert!(!success && errors.contains("pgdata"), "{source}: {errors}");
        }
    }
}

#[test]
fn up_deploys_the_new_files_that_only_the_base_image_copies() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shell = crate::shop::terminal(cluster.host(1));
    shell.ok(r"printf 'FROM busybox\nONBUILD COPY code /\n' | skep build -t framework -");
    shell.write("Dockerfile", "FROM framework\n");
    shell.write("compose.yaml", "services: {web: {build: ., init: true, command: sleep 999}}");
    for code in ["first version", "second version"] {
        shell.write("code", code);
        shell.prints("skep up; skep exec web cat /code", code);
    }
    shell.prints("skep up", "No changes");
}

/// Runs a script that can call the newest buildx, in a directory with these files.
#[track_caller]
fn check_script(files: &[(&str, &str)], script: &str, expected: &str) {
    let Some(fixture) = BuildFixture::new() else { return };
    files.iter().for_each(|(name, text)| fixture.write(name, text));
    let shell = skep_chaos_tests::Terminal::new(fixture.cluster.host(1), fixture.context.clone());
    let variables =
        format!("DOCKER_HOST=$SKEP_HOST DOCKER_CONFIG={} PATH={}/newest:$PATH", fixture.config.display(), PLUGINS[0]);
    shell.prints(&format!("export {variables}; {script}"), expected);
}

#[test]
fn context_replaces_an_image_under_each_of_its_names() {
    require_root!();
    let text = "FROM base:latest\nCOPY --from=docker.io/library/files note /\n";
    let script = "for client in skep docker-buildx; do
        $client build -t app --build-context base=docker-image://busybox --build-context files=. .
        done; skep run app cat /note";
    check_script(&[("Dockerfile", text), ("note", "copied text")], script, "copied text");
}

#[test]
fn ignored_files_of_an_additional_context_stay_with_the_client() {
    require_root!();
    let files =
        [("Dockerfile", "FROM busybox\nCOPY --from=all . /"), (".dockerignore", "pgdata"), ("pgdata/table", "")];
    let script = "chmod 0 pgdata
        setpriv --bounding-set -dac_override,-dac_read_search docker-buildx build --build-context all=. .";
    check_script(&files, script, "writing image");
}

#[test]
fn services_that_are_built_together_share_their_steps() {
    require_root!();
    let files = [
        ("Dockerfile", "FROM busybox\nWORKDIR /app\nCOPY . .\nRUN sleep 1; cat /proc/sys/kernel/random/uuid >id"),
        ("compose.yaml", "services: {web: {build: ., image: web}, worker: {build: ., image: worker}}"),
    ];
    check_script(
        &files,
        "docker-buildx bake; echo images: $( (skep images -q web; skep images -q worker) | uniq | wc -l)",
        "images: 1",
    );
}

#[test]
fn build_without_cache_leaves_a_running_build_its_cache_mount() {
    require_root!();
    let run = "RUN --mount=type=cache,target=/c";
    let first = format!("FROM busybox\n{run} touch /c/one; echo fil''led; until test -e /c/two; do sleep 1; done");
    let second = format!("FROM busybox\n{run} cp /c/one /c/two");
    let script = "skep build --no-cache . >log 2>&1 &
        timeout 60 sh -c 'until grep -q filled log; do sleep 0.1; done'
        skep build --no-cache -f second . || { skep kill $(skep ps -aq); false; }
        wait $!; cat log";
    check_script(&[("Dockerfile", &first), ("second", &second)], script, "Successfully built");
}

#[test]
fn dockerfile_is_found_where_docker_finds_it() {
    require_root!();
    let script = "skep build api; skep build -f api/dockerfile api; skep build -f - api <api/dockerfile";
    check_script(&[("api/dockerfile", "FROM busybox\nCOPY code /"), ("api/code", "")], script, "Successfully built");
}

#[test]
fn annotation_is_refused_instead_of_dropped() {
    require_root!();
    let script = "! docker-buildx build --annotation a=b --load -t app .";
    check_script(&[("Dockerfile", "FROM busybox")], script, "--annotation is not supported");
}

#[test]
fn up_builds_again_when_a_file_becomes_readable() {
    require_root!();
    let files = [
        ("Dockerfile", "FROM busybox\nCOPY code /"),
        ("compose.yaml", "services: {web: {build: ., init: true, command: sleep 999}}"),
        ("code", ""),
    ];
    check_script(&files, "chmod 600 code; skep up; chmod 644 code; skep plan || true", "new-build");
}
