//! Tests builds with the `skep` client.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, require_root, wait_until};

/// Creates a host with a busybox image, and a build context that contains a Dockerfile.
fn fixture(dockerfile: &str) -> (TestCluster, tempfile::TempDir) {
    let cluster = TestCluster::new(1);
    cluster.host(1).start_daemon();
    cluster.host(1).import_busybox();
    (cluster, build_context(dockerfile))
}

/// Creates a directory that contains a Dockerfile.
fn build_context(dockerfile: &str) -> tempfile::TempDir {
    let context = tempfile::tempdir().unwrap();
    std::fs::write(context.path().join("Dockerfile"), dockerfile).unwrap();
    context
}

/// A Dockerfile whose first two stages connect to each other, so they must be built concurrently.
///
/// The flag `-e` keeps the listening `nc` from exiting at the end of its empty standard input.
const CONCURRENT_STAGES: &str = r#"
FROM busybox AS listens
RUN --network=host timeout 20 nc -l -p 7790 -e tee /heard

FROM busybox AS speaks
RUN --network=host for i in $(seq 100); do echo hello | nc 127.0.0.1 7790 && exit 0; sleep 0.1; done; exit 1

FROM listens AS waits
RUN cat /heard /heard > /twice

FROM busybox
COPY --from=waits /twice /
COPY --from=speaks /etc/passwd /spoken
CMD ["cat", "/twice"]
"#;

#[test]
fn result_is_exported_as_files_or_as_an_image() {
    require_root!();
    let (cluster, context) = fixture(
        "FROM busybox AS make\nRUN mkdir /out && echo honey >/out/jar && chmod 4755 /out/jar && ln -s jar /out/link\n\
         FROM scratch\nCOPY --from=make /out /shelf\n",
    );
    let host = cluster.host(1);
    let context = context.path().to_str().unwrap();
    let out = host.dir().join("out");
    let image = host.dir().join("image.tar").display().to_string();
    host.ok(&["tag", "busybox", "jar:other"]);
    host.ok(&["build", "-t", "jar", "-o", out.to_str().unwrap(), "-o", &format!("type=oci,dest={image}"), context]);
    assert_eq!(std::fs::read_dir(&out).unwrap().count(), 1, "the directory only has the files of the image");
    assert_eq!(std::fs::read_to_string(out.join("shelf/link")).unwrap(), "honey\n");
    assert_eq!(out.join("shelf/jar").metadata().unwrap().permissions().mode() & 0o7777, 0o755);
    host.ok(&["rmi", "jar"]);
    let loaded = host.ok(&["load", "-i", &image]);
    assert!(loaded.contains("jar:latest") && !loaded.contains("jar:other"), "{loaded}");

    // The progress must not end up in an archive on standard output.
    let ran = host.run(&["build", "-o", "-", context]);
    assert!(ran.success && ran.stderr.contains("Step 1/4"), "{}", ran.stderr);
    let mut archive = tar::Archive::new(ran.stdout.as_bytes());
    let paths = archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned());
    assert_eq!(paths.collect::<Vec<_>>(), ["shelf", "shelf/jar", "shelf/link"].map(Path::new));
}

#[test]
fn independent_stages_are_built_concurrently() {
    require_root!();
    let (cluster, context) = fixture(CONCURRENT_STAGES);
    let host = cluster.host(1);
    // Using the host's network needs a permission, because the Dockerfile may come from an
    // untrusted author.
    let refused = host.fails(&["build", context.path().to_str().unwrap()]);
    assert!(refused.contains("--allow network.host"), "{refused}");
    let refused = host.fails(&["build", "--allow", "security.insecure", context.path().to_str().unwrap()]);
    assert!(refused.contains("granting entitlement security.insecure is not allowed"), "{refused}");
    let allow = ["build", "--allow", "network.host", "-t"];
    let output = host.ok(&[&allow[..], &["talking", context.path().to_str().unwrap()]].concat());
    assert_eq!(host.ok(&["run", "--rm", "talking"]), "hello\nhello\n");
    let steps: Vec<&str> = output.lines().filter_map(|line| line.split_once("Step ")?.1.split(' ').next()).collect();
    let wanted: Vec<String> = (1..=10).map(|step| format!("{step}/10")).collect();
    assert_eq!(steps, wanted, "steps are printed in the order of the file:\n{output}");
    let again = host.ok(&[&allow[..], &["again", context.path().to_str().unwrap()]].concat());
    assert_eq!(again.matches("Using cache").count(), 6, "all steps except FROM are cached:\n{again}");
}

#[test]
fn small_dockerfiles_build_or_fail_as_expected() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    check_heredoc_with_shebang(host);
    check_invalid_mounts_are_named_in_errors(host);
    check_patterns_of_official_images(host);
    check_image_from_scratch(host);
}

fn check_heredoc_with_shebang(host: &Host) {
    let script = "#!/bin/busybox awk -f\nBEGIN { print \"written by awk\" > \"/file\" }";
    let context = build_context(&format!("FROM busybox\nRUN <<EOF\n{script}\nEOF\nCMD cat /file\n"));
    host.ok(&["build", "-t", "script", context.path().to_str().unwrap()]);
    assert_eq!(host.ok(&["run", "--rm", "script"]), "written by awk\n");
}

fn check_invalid_mounts_are_named_in_errors(host: &Host) {
    for (mount, want) in [
        ("type=secret,id=pass,required", "secret pass: not found: add --secret id=pass,src=FILE"),
        ("type=ssh,required", "SSH agent default: not found"),
        ("type=bind,source=absent,target=/mnt", "absent"),
        ("type=volume,target=/mnt", "unsupported mount type \"volume\""),
        ("type=bind,source=../../etc,target=/mnt", "etc"),
    ] {
        let context = build_context(&format!("FROM busybox\nRUN --mount={mount} cat /mnt/passwd\n"));
        let reason = host.fails(&["build", context.path().to_str().unwrap()]);
        assert!(reason.contains(want), "{mount}: {reason}");
    }
}

/// Checks common patterns of official Dockerfiles: optional lock files, `WORKDIR` after `USER`, and
/// parts of a version number.
fn check_patterns_of_official_images(host: &Host) {
    let lines = [
        "FROM busybox",
        "ARG VERSION=v1.2.3",
        "ENV PLAIN=${VERSION#v} MAJOR=${VERSION%%.*}",
        "COPY package.json yarn.lock* pnpm-lock.yaml* /lists/",
        "USER 1000",
        "WORKDIR /app/deep",
        "RUN touch mine && stat -c %u . .. mine > owners",
        "CMD ls /lists && cat owners && echo $PLAIN $MAJOR",
    ];
    let context = build_context(&lines.join("\n"));
    for file in ["package.json", "yarn.lock"] {
        std::fs::write(context.path().join(file), "{}").unwrap();
    }
    host.ok(&["build", "-t", "app", context.path().to_str().unwrap()]);
    assert_eq!(host.ok(&["run", "--rm", "app"]), "package.json\nyarn.lock\n1000\n1000\n1000\n1.2.3 v1\n");
}

/// Checks an image that contains a single program, as is common for Go.
fn check_image_from_scratch(host: &Host) {
    let context = build_context("FROM scratch\nCOPY bin /bin\nWORKDIR /work\nCMD [\"/bin/busybox\", \"ls\", \"/\"]\n");
    std::fs::create_dir(context.path().join("bin")).unwrap();
    std::fs::copy("/bin/busybox", context.path().join("bin/busybox")).unwrap();
    host.ok(&["build", "-t", "tiny", context.path().to_str().unwrap()]);
    assert_eq!(host.ok(&["run", "--rm", "tiny"]), "bin\ndev\netc\nproc\nsys\nwork\n");
}

#[test]
fn failed_stage_cancels_concurrent_stages() {
    require_root!();
    let (cluster, context) = fixture(
        "FROM busybox AS slow\nRUN sleep 1000\n\
         FROM busybox AS bad\nRUN sleep 1; echo it breaks; exit 3\n\
         FROM busybox\nCOPY --from=slow / /slow\nCOPY --from=bad / /bad\n",
    );
    let host = cluster.host(1);
    let output = host.fails(&["build", context.path().to_str().unwrap()]);
    assert!(output.contains("returned a non-zero code: 3"), "{output}");
    wait_until("the build containers are removed", LIMIT, || {
        let list = host.ok(&["ps", "-a", "-q"]);
        (list.is_empty(), list)
    });
}

/// Runs git on this machine with an author for commits.
fn git(dir: &Path, args: &[&str]) {
    let who = ["-c", "user.name=nobody", "-c", "user.email=nobody@localhost", "-c", "init.defaultBranch=main"];
    let done = Command::new("git").arg("-C").arg(dir).args(who).args(args).output();
    let done = done.expect("git is installed (package git)");
    assert!(done.status.success(), "git {args:?}: {}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn git_repositories_can_be_build_contexts() {
    require_root!();
    let (cluster, _) = fixture("");
    let host = cluster.host(1);
    let repository = host.dir().join("served/shop.git");
    std::fs::create_dir_all(repository.join("sub")).unwrap();
    git(&repository, &["init", "--quiet"]);
    let write = |path: &str, text: &str| std::fs::write(repository.join(path), text).unwrap();
    write("Dockerfile", "FROM busybox\nCOPY . /src\n");
    write("sub/Dockerfile", "FROM busybox\nCOPY . /src\nRUN echo old > /age\n");
    std::os::unix::fs::symlink("/etc", repository.join("out")).unwrap();
    git(&repository, &["add", "."]);
    git(&repository, &["commit", "--quiet", "-m", "one"]);
    git(&repository, &["tag", "v1"]);
    write("sub/Dockerfile", "FROM busybox\nRUN echo new > /age\n");
    git(&repository, &["commit", "--quiet", "-a", "-m", "two"]);
    let base = format!("--base-path={}", repository.parent().unwrap().display());
    host.spawn("git", &["daemon", "--export-all", "--reuseaddr", "--listen=10.77.0.1", &base]);
    let url = "git://10.77.0.1/shop.git";
    wait_until("the repository is served", LIMIT, || {
        let ran = host.exec("git", &["ls-remote", url]);
        (ran.success, ran.stderr)
    });
    host.ok(&["build", "-t", "whole", url]);
    // Cloning also works from a static HTTP server, which does not support shallow clones.
    git(&repository, &["update-server-info"]);
    let served = repository.parent().unwrap().join("plain");
    std::fs::create_dir(&served).unwrap();
    std::os::unix::fs::symlink(repository.join(".git"), served.join("shop.git")).unwrap();
    host.spawn("busybox", &["httpd", "-f", "-p", "127.0.0.1:8098", "-h", &served.display().to_string()]);
    wait_until("the build from the HTTP server succeeds", LIMIT, || {
        let built = host.run(&["build", "-t", "plain", "http://127.0.0.1:8098/shop.git#main"]);
        (built.success, built.stderr)
    });
    let files = host.ok(&["run", "--rm", "whole", "ls", "-A", "/src"]);
    assert_eq!(
        files.split_whitespace().collect::<Vec<_>>(),
        ["Dockerfile", "out", "sub"],
        "the context has no .git directory"
    );
    let age = |context: &str| {
        host.ok(&["build", "-t", "part", &format!("{url}#{context}")]);
        host.ok(&["run", "--rm", "part", "cat", "/age"])
    };
    assert_eq!([age("v1:sub"), age("main:sub"), age(":sub")], ["old\n", "new\n", "new\n"]);
    // `ADD` can fetch a repository, too.
    let added = tempfile::tempdir().unwrap();
    let lines = format!("FROM busybox\nADD {url}#v1:sub /sub\nADD --keep-git-dir=true {url} /all/\n");
    std::fs::write(added.path().join("Dockerfile"), lines).unwrap();
    host.ok(&["build", "-t", "added", added.path().to_str().unwrap()]);
    let files = host.ok(&["run", "--rm", "added", "ls", "-A", "/sub", "/all"]);
    assert_eq!(files, "/all:\n.git\nDockerfile\nout\nsub\n\n/sub:\nDockerfile\n");
    // `ADD --checksum` verifies the commit to which a branch or tag points.
    let commit = |name: &str| {
        let output = host.exec("git", &["-C", &repository.display().to_string(), "rev-parse", name]).stdout;
        output.trim().to_owned()
    };
    let add = |checksum: &str| {
        let lines = format!("FROM busybox\nADD --checksum={checksum} {url}?tag=v1&subdir=sub /sub\n");
        std::fs::write(added.path().join("Dockerfile"), lines).unwrap();
        host.run(&["build", added.path().to_str().unwrap()])
    };
    let matching = add(&commit("v1"));
    assert!(matching.success, "{}", matching.stderr);
    let other = add(&commit("main"));
    assert!(!other.success && other.stderr.contains("expected checksum to match"), "{}", other.stderr);
    host.ok(&["build", &format!("{url}#{}", &commit("main")[..10])]);
    for (wrong, reason) in
        [("#none", "none"), ("#:out", "not a directory"), ("#--upload-pack=x", "invalid git reference")]
    {
        let refused = host.fails(&["build", &format!("{url}{wrong}")]);
        assert!(refused.contains(reason), "{wrong}: {refused}");
    }
    assert_eq!(std::fs::read_dir(host.data().join("tmp")).map_or(0, Iterator::count), 0, "no temporary files are left");
}

/// Dockerfiles that must build as they do with BuildKit, each with a part of the expected error
/// message. An empty message means that the build must succeed.
const BUILDKIT_CASES: &[(&str, &str)] = &[
    // Cases for `ARG`: the built-in `TARGETSTAGE`, unused defaults, and inheritance.
    ("FROM busybox AS base\nARG TARGETSTAGE\nRUN test $TARGETSTAGE = last\nFROM base AS last", ""),
    ("FROM busybox\nARG GIVEN=${MISSING:?unneeded}\nRUN test $GIVEN = yes", ""),
    ("FROM busybox\nARG OTHER=${MISSING:?needed}", "MISSING: needed"),
    ("FROM busybox AS base\nARG A=1\nFROM base\nRUN test $A = 1", ""),
    // ONBUILD instructions that refer to another stage, inherited from a stage and from an image.
    (
        "FROM busybox AS src\nRUN echo 1 > /f\nFROM busybox AS base\nONBUILD COPY --from=src /f /g\n\
         FROM base\nRUN test -f /g",
        "",
    ),
    ("FROM busybox\nONBUILD RUN --mount=from=tools,target=/x <<EOF\ncp /x/f /g\nEOF", ""),
    ("FROM busybox AS tools\nRUN echo 1 > /f\nFROM before\nRUN test -f /g", ""),
    // Cache mounts with different owners do not share their content.
    ("FROM busybox\nRUN --mount=type=cache,target=/c touch /c/root", ""),
    ("FROM busybox\nUSER 1001\nRUN --mount=type=cache,target=/c,uid=1001 touch /c/own && test ! -e /c/root", ""),
    ("FROM busybox\nWORKDIR /w\nRUN --mount=target=. test -f Dockerfile", ""),
    ("FROM busybox\nRUN --mount=target=. true", "invalid mount target"),
    ("FROM busybox AS one\nCOPY --from=two / /\nFROM busybox AS two\nFROM one", "needs to be defined before"),
    ("FROM scratch", ""),
];

#[test]
fn dockerfiles_build_like_with_buildkit() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let context = build_context("");
    for (lines, want) in BUILDKIT_CASES {
        std::fs::write(context.path().join("Dockerfile"), lines).unwrap();
        let args = ["build", "--build-arg", "GIVEN=yes", "-t", "built", context.path().to_str().unwrap()];
        let built = host.run(&args);
        let output = built.stdout + &built.stderr;
        assert!(built.success == want.is_empty() && output.contains(want), "{lines}\n{output}");
        if built.success {
            host.ok(&["tag", "built", "before"]);
        }
    }
    // With `SOURCE_DATE_EPOCH`, building the same Dockerfile twice gives the same image id.
    std::fs::write(context.path().join("Dockerfile"), "FROM scratch\nENV A=b\n").unwrap();
    let build = |more: &[&str]| {
        let args = ["build", "-q", "--build-arg", "SOURCE_DATE_EPOCH=1000000000"];
        host.ok(&[&args[..], more, &[context.path().to_str().unwrap()]].concat())
    };
    let first = build(&[]);
    assert_eq!(build(&["--no-cache"]), first);
    let created = host.ok(&["image", "inspect", "-f", "{{.Created}}", first.trim()]);
    assert!(created.starts_with("2001-09-09T01:46:40"), "{created}");
}

/// Tests that files keep their owner, mode and modification time, in the image and in volumes that
/// are filled from it.
#[test]
fn owners_modes_and_dates_are_kept() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let context = build_context("");
    let served = host.dir().join("served");
    std::fs::create_dir(&served).unwrap();
    std::fs::write(served.join("file"), "served\n").unwrap();
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    std::fs::File::open(served.join("file")).unwrap().set_modified(long_ago).unwrap();
    host.spawn("busybox", &["httpd", "-f", "-p", "127.0.0.1:8099", "-h", &served.display().to_string()]);
    let digest = host.exec("sha256sum", &[&served.join("file").display().to_string()]).stdout;
    let digest = digest.split(' ').next().unwrap();
    let build = |digest: &str| {
        let lines = [
            "FROM busybox",
            "RUN chown 1001:1002 /etc && chmod 0750 /etc",
            "RUN mkdir /full /empty && echo 1 > /full/1 && chown 1003 /full /full/1 /empty && chmod 700 /full /empty",
            "VOLUME /full /empty",
            &format!("ADD --checksum=sha256:{digest} http://127.0.0.1:8099/file /got/"),
            "CMD stat -c '%u:%g %a %n' /etc /full /full/1 /empty /got/file && stat -c %Y /got/file",
        ];
        std::fs::write(context.path().join("Dockerfile"), lines.join("\n")).unwrap();
        host.run(&["build", "-t", "kept", context.path().to_str().unwrap()])
    };
    wait_until("ADD downloads the file", LIMIT, || {
        let built = build(digest);
        (built.success, built.stderr)
    });
    let want =
        "1001:1002 750 /etc\n1003:0 700 /full\n1003:0 644 /full/1\n1003:0 700 /empty\n0:0 600 /got/file\n1000000000\n";
    assert_eq!(host.ok(&["run", "--rm", "kept"]), want);
    let other = build(&"0".repeat(64));
    assert!(!other.success && other.stderr.contains("digest mismatch"), "{}", other.stderr);
}

/// Tests copying only the package lists of a source tree, as many Dockerfiles do before installing
/// dependencies.
#[test]
fn copy_supports_parents_exclude_and_chmod() {
    require_root!();
    let lines = [
        "FROM busybox",
        "COPY --parents --exclude=**/old src/./**/package.json /lists/",
        "COPY --exclude=*.md --chmod=u=rwX,go=rX --parents=false src /all",
        "CMD cd /lists && find . -type f | sort && cd /all && find . -type f -exec stat -c '%a %n' {} + | sort",
    ];
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let context = build_context(&lines.join("\n"));
    for (path, mode) in [("src/a/package.json", 0o600), ("src/b/c/package.json", 0o600), ("src/run", 0o700)] {
        let path = context.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "{}").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    std::fs::write(context.path().join("src/README.md"), "read").unwrap();
    let build = || host.ok(&["build", "-t", "copied", context.path().to_str().unwrap()]);
    build();
    let want = "./a/package.json\n./b/c/package.json\n644 ./a/package.json\n644 ./b/c/package.json\n755 ./run\n";
    assert_eq!(host.ok(&["run", "--rm", "copied"]), want);
    // Excluded files do not invalidate the cache.
    std::fs::write(context.path().join("src/README.md"), "read again").unwrap();
    let again = build();
    assert_eq!(again.matches("Using cache").count(), 3, "{again}");
    let wrong = lines.join("\n").replace("u=rwX", "u=rwq");
    std::fs::write(context.path().join("Dockerfile"), wrong).unwrap();
    let refused = host.fails(&["build", context.path().to_str().unwrap()]);
    assert!(refused.contains("line 3") && refused.contains("invalid --chmod"), "{refused}");
}

const MOUNTS_DOCKERFILE: &str = r#"
FROM busybox AS tools
RUN mkdir /opt && echo tool > /opt/tool

FROM busybox
RUN --mount=type=cache,target=/root/.cache/steps echo step >> /root/.cache/steps/log && wc -l < /root/.cache/steps/log > /count
RUN --mount=source=note,target=/mnt/note --mount=from=tools,source=/opt,target=/mnt/opt \
    cat /mnt/note /mnt/opt/tool > /both && ! touch /mnt/opt/new
RUN --mount=source=note,target=/mnt/note,rw echo more >> /mnt/note && cat /mnt/note > /more
RUN --mount=type=tmpfs,target=/scratch,size=1m grep /scratch /proc/mounts > /seen && touch /scratch/file
RUN --mount=type=secret,id=pass,mode=0440 --mount=type=secret,id=word,env=WORD --mount=type=ssh \
    stat -c %a /run/secrets/pass > /told && cat /run/secrets/pass >> /told && echo $WORD >> /told
"#;

/// Checks that `RUN` steps can use their mounts, and that mounted files stay out of the image.
fn check_mounts(flags: &[&str]) {
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon_with(flags);
    host.import_busybox();
    let context = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(context.path().join(name), text).unwrap();
    write("Dockerfile", MOUNTS_DOCKERFILE);
    write("note", "from the context\n");
    write("pass", "hush");
    let (dir, pass) = (context.path().display().to_string(), format!("id=pass,src={}/pass", context.path().display()));
    let secrets = ["--secret", &pass, "--secret", "id=word,env=PATH"];
    let build = |more: &[&str]| host.ok(&[&["build", "-t", "mounted"], &secrets[..], more, &[&dir]].concat());
    let read = |file: &str| host.ok(&["run", "--rm", "mounted", "cat", file]);
    build(&[]);
    assert_eq!(read("/count").trim(), "1", "{flags:?}");
    assert_eq!(read("/both"), "from the context\ntool\n");
    assert_eq!(read("/more"), "from the context\nmore\n");
    assert_eq!(std::fs::read_to_string(context.path().join("note")).unwrap(), "from the context\n");
    assert!(read("/seen").contains("tmpfs"));
    let path = std::env::var("PATH").unwrap();
    assert_eq!(read("/told"), format!("440\nhush{path}\n"));
    let left = host.ok(&["run", "--rm", "mounted", "sh", "-c", "ls -d /root/.cache /mnt /scratch /run/secrets; true"]);
    assert_eq!(left, "", "the image contains no mount points");
    // Bind-mounted files are part of a step's cache key. The content of cache mounts is not, and
    // persists between builds.
    assert_eq!(build(&[]).matches("Using cache").count(), 6, "{flags:?}");
    write("note", "changed\n");
    assert_eq!(build(&[]).matches("Using cache").count(), 2, "only the steps before the bind mount are cached");
    assert_eq!(read("/both"), "changed\ntool\n");
    host.kill_daemon();
    host.start_daemon_with(flags);
    write("Dockerfile", &MOUNTS_DOCKERFILE.replace("echo step", "echo second"));
    build(&[]);
    assert_eq!(read("/count").trim(), "2");
    assert!(host.ok(&["system", "df"]).lines().any(|line| line.starts_with("Build Cache") && line.contains(" 1 ")));
    host.ok(&["builder", "prune", "-f"]);
    write("Dockerfile", &MOUNTS_DOCKERFILE.replace("echo step", "echo third"));
    build(&[]);
    assert_eq!(read("/count").trim(), "1", "pruning empties the cache mount");
}

#[test]
fn run_mounts_are_usable_and_not_stored_in_layers() {
    require_root!();
    check_mounts(&[]);
    check_mounts(&["--userns-remap", "default"]);
    check_mounts(&["--storage-driver", "vfs"]);
}

const SEEDED_CACHE: &str = r#"
FROM busybox AS seeds
RUN mkdir /seeds && echo seed > /seeds/one

FROM busybox
ARG WHO=bees
RUN --mount=type=cache,target=/cache,from=seeds,source=/seeds cp /cache/one /first && echo $WHO >> /cache/one
CMD ["cat", "/first"]
"#;

/// Tests cache mounts that are initialized from a stage. If the stage's files change, the step gets
/// a new cache mount.
#[test]
fn cache_mounts_are_initialized_from_their_source() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    let context = build_context(SEEDED_CACHE);
    let build = |lines: &str, who: &str| {
        std::fs::write(context.path().join("Dockerfile"), lines).unwrap();
        let who = format!("WHO={who}");
        host.ok(&["build", "--build-arg", &who, "-t", "seeded", context.path().to_str().unwrap()]);
        host.ok(&["run", "--rm", "seeded"])
    };
    assert_eq!(build(SEEDED_CACHE, "bees"), "seed\n");
    assert_eq!(build(SEEDED_CACHE, "ants"), "seed\nbees\n", "the cache mount persists between builds");
    assert_eq!(build(&SEEDED_CACHE.replace("echo seed", "echo other"), "bees"), "other\n");
    let steps = host.ok(&["image", "history", "--no-trunc", "--format", "{{.CreatedBy}}", "seeded"]);
    assert!(steps.contains("|1 WHO=bees /bin/sh -c cp /cache/one"), "{steps}");
}

/// A Dockerfile that provokes deadlocks: one step mounts the same locked cache twice, and two
/// concurrent stages lock two caches in opposite order.
const LOCKED_CACHES: &str = r#"
FROM busybox AS one
RUN --mount=type=cache,id=x,target=/x,sharing=locked --mount=type=cache,id=y,target=/y,sharing=locked \
    --mount=type=cache,id=x,target=/z,sharing=locked touch /x/one && sleep 0.3 && test -e /z/one

FROM busybox AS two
RUN --mount=type=cache,id=y,target=/y,sharing=locked --mount=type=cache,id=x,target=/x,sharing=locked sleep 0.3

FROM busybox
COPY --from=one /bin/busybox /one
COPY --from=two /bin/busybox /two
"#;

/// A Dockerfile whose second stage asks for a locked cache before the first stage does. It then
/// writes more output than the daemon queues for a later stage.
const LOCKED_CACHE_WITH_MUCH_OUTPUT: &str = r#"
FROM busybox AS one
RUN sleep 1
RUN --mount=type=cache,target=/cache,sharing=locked true

FROM busybox AS two
RUN --mount=type=cache,target=/cache,sharing=locked for i in $(seq 2000); do echo $i; usleep 1000; done

FROM busybox
COPY --from=one /bin/busybox /one
COPY --from=two /bin/busybox /two
"#;

#[test]
fn locked_cache_mounts_do_not_deadlock() {
    require_root!();
    let cluster = TestCluster::with_busybox();
    let host = cluster.host(1);
    for dockerfile in [LOCKED_CACHES, LOCKED_CACHE_WITH_MUCH_OUTPUT] {
        let context = build_context(dockerfile);
        let (skep, dir) = (program().display().to_string(), context.path().display().to_string());
        let ran = host.exec("timeout", &["60", &skep, "-H", &host.socket(), "build", &dir]);
        assert!(ran.success, "{ran:?}");
    }
}

/// Tests an image with Docker's maximum number of layers. The paths of all layers must fit into the
/// kernel's size limit for mount options.
#[test]
fn an_image_can_have_125_layers() {
    require_root!();
    let steps: String = (0..124).map(|number| format!("COPY Dockerfile /f{number}\n")).collect();
    let (cluster, context) = fixture(&format!("FROM busybox\n{steps}"));
    let host = cluster.host(1);
    host.ok(&["build", "-t", "deep", context.path().to_str().unwrap()]);
    assert_eq!(host.ok(&["run", "--rm", "deep", "sh", "-c", "ls /f* | wc -l"]), "124\n");
    // The image still works after a restart of the daemon, and with user namespaces.
    host.stop_daemon();
    host.start_daemon_with(&["--userns-remap", "default"]);
    assert_eq!(host.ok(&["run", "--rm", "deep", "sh", "-c", "ls /f* | wc -l"]), "124\n");
}

#[test]
fn capabilities_of_files_survive_copies_and_archives() {
    require_root!();
    let (cluster, context) =
        fixture("FROM busybox AS first\nADD layer.tar /\nFROM busybox\nCOPY --from=first /p /q/\n");
    let host = cluster.host(1);
    let program = context.path().join("p");
    std::fs::copy("/bin/busybox", &program).unwrap();
    let raw: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    xattr::set(&program, "security.capability", &raw).unwrap();
    let tar = ["--xattrs", "--xattrs-include=*", "-C", context.path().to_str().unwrap(), "-cf"];
    let packed = Command::new("tar").args(tar).arg(context.path().join("layer.tar")).arg("p").status().unwrap();
    assert!(packed.success());
    host.ok(&["build", "-t", "capable", context.path().to_str().unwrap()]);
    let saved = context.path().join("saved.tar");
    let saved = saved.to_str().unwrap();
    host.ok(&["save", "-o", saved, "capable"]);
    host.ok(&["rmi", "capable"]);
    host.ok(&["system", "prune", "-af"]);
    host.ok(&["load", "-i", saved]);
    let layers = host.data().join("image/layers");
    let has_capability = std::fs::read_dir(&layers).unwrap().flatten().any(|layer| {
        xattr::get(layer.path().join("q/p"), "security.capability")
            .is_ok_and(|value| value.as_deref() == Some(&raw[..]))
    });
    assert!(has_capability);
}

#[test]
fn a_build_stops_when_its_client_disconnects() {
    require_root!();
    let (cluster, context) = fixture("FROM busybox\nRUN sleep 1000\n");
    let host = cluster.host(1);
    let mut client = Command::new(program());
    client.arg("-H").arg(host.socket()).arg("build").arg(context.path());
    let mut client = client.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let containers = || host.ok(&["ps", "-aq"]);
    wait_until("the step runs", LIMIT, || (!host.ok(&["ps", "-q"]).is_empty(), containers()));
    client.kill().unwrap();
    client.wait().unwrap();
    wait_until("the step's container is removed", LIMIT, || (containers().is_empty(), containers()));
}
