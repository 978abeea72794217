//! Tests the steps of `docs/guide/git.md`, with a real Git server over SSH and HTTPS.

use std::sync::atomic::{AtomicBool, Ordering};

use skep_chaos_tests::{Host, Terminal, TestCluster, require_root, serve_git};

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    command: [sh, -c, 'echo "$$GREETING" >/www/greeting; exec httpd -f -p 8000 -h /www']
    environment: {GREETING: "hello ${WORD}"}
    healthcheck: {test: [CMD, wget, -qO-, "127.0.0.1:8000"], interval: 5s, start_period: 1m, start_interval: 200ms}
    x-routes: [{host: shop.test, port: 8000, http_only: true}]
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.role==worker]}}
"#;

/// The file `deploy/compose.yaml` of a repository with several directories.
const MONOREPO: &str = r#"
name: shop
services:
  web:
    build: {context: ../app, secrets: [token], args: [SKEP_COMMIT]}
    init: true
    command: sleep 999
    volumes: ["../lib:/conf:ro", "./empty:/empty:ro"]
    deploy: {update_config: {monitor: 100ms}}
secrets: {token: {file: token}}
"#;

const DOCKERFILE: &str = "FROM busybox\nCOPY build.sh /\nRUN sh /build.sh\nCOPY index.html /www/\n";

const CERTIFICATE: &str = "
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=git \
    -addext subjectAltName=IP:ADDRESS";

/// A cluster of three managers and a worker, which also has the Git server and a clone of its repository.
struct Shop<'a> {
    cluster: &'a TestCluster,
    server: Terminal<'a>,
    clone: Terminal<'a>,
    /// The address of the repository over SSH.
    url: String,
}

impl<'a> Shop<'a> {
    fn new(cluster: &'a TestCluster) -> Self {
        cluster.hosts().for_each(Host::import_busybox);
        let host = cluster.host(4);
        let url = serve_git(host);
        let dir = host.dir().join("git");
        let server = Terminal::new(host, dir.clone());
        server.ok(&CERTIFICATE.replace("ADDRESS", host.addr()));

        let dir = dir.display();
        host.spawn("python3", &["-c", include_str!("git_server.py"), &dir.to_string()]);

        let clone = Terminal::new(host, host.dir().join("shop"));
        clone.ok(&format!("git init -q -b main; git remote add origin {dir}/shop.git; touch build.sh"));
        clone.ok("git config user.name Test; git config user.email test@shop.test; git config commit.gpgsign false");
        clone.write("compose.yaml", COMPOSE);
        clone.write("Dockerfile", DOCKERFILE);
        Self { cluster, server, clone, url }
    }

    /// Returns a shell in the clone on a manager.
    fn on(&self, number: usize) -> Terminal<'a> {
        Terminal::new(self.cluster.host(number), self.cluster.host(4).dir().join("shop"))
    }

    /// Changes the clone, and pushes that with `version` as its page and its subject.
    #[track_caller]
    fn push(&self, version: &str, change: &str) {
        self.clone.ok(&format!(
            "{change}\necho {version} >index.html; git add -A; git commit -qm {version}; git push -qf origin HEAD"
        ));
    }

    /// Sends a webhook as GitHub does, and returns the status.
    fn notify(&self, secret: &str) -> String {
        let signature = format!("$(printf {{}} | openssl dgst -sha256 -hmac {secret} | sed 's/.* //')");
        let request = format!("-H Host:skep.test -H X-Hub-Signature-256:sha256={signature} -d {{}}");
        self.clone.ok(&format!("curl -s -o /dev/null -w '%{{http_code}}' {request} 127.0.0.1/hooks/git/shop"))
    }

    #[track_caller]
    fn serves(&self, host: &str, version: &str) {
        self.clone.awaits(&format!("curl -s -m 5 -H Host:{host} 127.0.0.1"), version);
    }
}

#[test]
fn each_push_is_deployed_or_says_why_not() {
    require_root!();
    let cluster = TestCluster::new(4);
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    let shop = Shop::new(&cluster);
    let admin = shop.on(1);
    admin.ok("skep dashboard --route host=skep.test,http-only=true");
    admin.ok("echo WORD=sesame | skep secret seal --env-file - -o .env; ! grep sesame .env");
    admin.fails("skep secret seal --env-file .env -o .env", "cannot create .env");
    admin.ok("echo WORD=preview >.env.preview");
    shop.push("one", "");

    // The server refuses the cluster until it has its key.
    let added = admin.ok(&format!("skep git add {} --previews 'feature/*' --domain shop.test", shop.url));
    assert!(added.contains("cannot be read yet") && added.contains("http://skep.test/hooks/git/shop"), "{added}");
    let key = added.lines().find(|line| line.starts_with("ssh-ed25519 ")).expect(&added);
    let secret = added.lines().find_map(|line| line.strip_prefix("Secret:")).expect(&added).trim();
    admin.fails(&format!("skep git add {} --branch develop", shop.url), "follows branch main");
    shop.server.write("keys", key);
    admin.prints("skep git check; skep git logs -f", "The commit runs as release 1.");
    shop.clone.prints("curl -s -H Host:shop.test 127.0.0.1/greeting", "hello sesame");

    // Whatever is pushed now, no request fails.
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                shop.clone.ok("curl -fsS -m 20 --rate 10/s -H Host:shop.test '127.0.0.1/?[1-20]'");
            }
        });
        let scenario = scope.spawn(|| {
            good_and_bad_pushes(&shop, secret);
            hostile_pushes(&shop);
            preview_of_a_branch(&shop);
            revoked_key_and_https(&shop);
        });
        let ended = scenario.join();
        is_over.store(true, Ordering::Relaxed);
        ended.unwrap();
        visitor.join().unwrap();
    });
    lost_build_node(&shop);
    lost_leader(&shop);
}

#[test]
fn pushed_service_can_write_to_its_directories_and_cannot_drop_them() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let url = serve_git(host);
    let clone = Terminal::new(host, host.dir().join("shop"));
    let mounts = "'./uploads:/uploads', './ignored:/ignored'";
    let push = |mounts: &str| {
        let service = format!("image: busybox, init: true, user: '1000', command: sleep 999, volumes: [{mounts}]");
        clone.write("compose.yaml", &format!("services: {{web: {{{service}}}}}"));
        clone.ok(
            "git add -A; git -c user.name=Test -c user.email=test@shop.test -c commit.gpgsign=false commit -qm change",
        );
        clone.ok("git push -q ../git/shop.git main");
    };
    clone.ok("git init -q -b main; mkdir uploads; echo first >uploads/list");
    push(mounts);
    clone.ok(&format!("skep git add {url} | grep ^ssh-ed25519 >../git/keys; skep git check; skep git logs -f"));
    clone.ok("skep exec web sh -ec 'echo second >>/uploads/list; touch /uploads/new /ignored/new'");

    clone.ok("echo third >uploads/list");
    push(mounts);
    clone.fails("skep git check; skep git logs -f", "ignored-files:uploads");

    push("");
    clone.fails("skep git check; skep git logs -f", "no longer mount");
    let retry = "skep git retry --accept lost-mount:shop_dir.uploads --accept lost-mount:shop_dir.ignored";
    clone.prints(&format!("{retry}; skep git logs -f"), "runs as release 2");
}

#[test]
fn monorepo_deploys_with_a_submodule_and_a_sealed_build_secret() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.import_busybox();
    let dir = host.dir().join("git");
    let server = Terminal::new(host, dir.clone());
    let git =
        "git -c user.name=Test -c user.email=test@shop.test -c commit.gpgsign=false -c protocol.file.allow=always";
    server.ok(&CERTIFICATE.replace("ADDRESS", host.addr()));
    server.ok(&format!(
        "git init -q lib; cd lib; echo library >file; git add .; {git} commit -qm one; cp -a . ../private"
    ));
    host.spawn("python3", &["-c", include_str!("git_server.py"), &dir.display().to_string()]);
    server.awaits("curl -ksI -X GET https://127.0.0.1:8443", "401");

    let shop = Terminal::new(host, dir.join("shop"));
    let commit = format!("git add -A; {git} commit -qm change");
    let deploy = format!("{commit}; skep git check; skep git logs -f");
    shop.ok(&format!("git init -q -b main; mkdir app deploy; touch deploy/empty; {git} submodule -q add ../lib lib"));
    shop.write("deploy/compose.yaml", MONOREPO);
    shop.write("deploy/compose.override.yaml", "services: {web: {privileged: true}}");
    let step = "RUN --mount=type=secret,id=token echo $(cat /run/secrets/token) $SKEP_COMMIT >/built";
    shop.write("app/Dockerfile", &format!("FROM busybox\nCOPY . /app\nARG SKEP_COMMIT\n{step}\n"));

    // During a rotation, values with the previous key still work.
    shop.ok(&format!("echo sesame | skep secret seal -p shop -o deploy/token; skep secret rotate-key; {commit}"));
    let options = "--token-file - --ca-file ../cert.pem --directory deploy --previews next";
    shop.ok(&format!("echo open-sesame | skep git add https://{}:8443/shop {options}", host.addr()));
    shop.prints("skep git logs -f", "compose.override.yaml is not used");
    shop.prints("skep git logs", "Files: compose.yaml, empty, token");
    let expected = format!("library\nsesame {}", shop.ok("git rev-parse HEAD"));
    assert_eq!(shop.ok("skep exec shop_web cat /empty /conf/file /built"), expected);

    shop.fails("skep secret rotate-key", "not finished");
    shop.ok("skep secret seal -p shop --again deploy/token -o new; skep secret rotate-key --finish --yes");
    shop.fails(&deploy, "a key that was rotated");
    shop.prints(&format!("mv new deploy/token; {deploy}; skep exec shop_web cat /built"), "\nsesame ");

    shop.write("app/logo.png", &format!("version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 9\n", 1));
    shop.fails(&deploy, "logo.png is only a pointer of Git LFS");

    // A branch gets the submodules of main, but neither its sealed values nor another repository.
    shop.ok("skep preview settings -p shop --domain preview.test; git checkout -qb next; rm app/logo.png");
    shop.fails(
        &format!("cp deploy/token deploy/token.preview; {deploy} --branch next"),
        "not for the previews of shop",
    );
    shop.fails(
        &format!("{git} submodule -q add ../private private; {deploy} --branch next"),
        "a preview only gets them if",
    );
}

fn good_and_bad_pushes(shop: &Shop<'_>, secret: &str) {
    let admin = shop.on(2);
    shop.push("two", "");
    assert_eq!([shop.notify("wrong"), shop.notify(secret)], ["401", "202"]);
    shop.serves("shop.test", "two");

    shop.push("broken", "echo 'echo syntax error; exit 3' >build.sh");
    admin.fails("skep git check; skep git logs -f", "syntax error");
    admin.prints("skep status", "of branch main of shop was not deployed");

    // The second of two pushes does not wait for the build of the first.
    shop.push("slow", "echo 'echo compiling; sleep 999' >build.sh");
    admin.awaits("skep git check; skep git logs", "compiling");
    shop.push("three", ": >build.sh");
    admin.prints("skep git check; skep git logs -f", "release 3");

    shop.push("forced", "git reset -q --hard HEAD~3");
    admin.prints("skep git check; skep git logs -f; skep git ls", "after a forced push");
    shop.serves("shop.test", "forced");

    admin.prints("skep rollback", "skep git resume");
    shop.push("four", "");
    admin.prints("skep git check", "has rolled it back");
    shop.serves("shop.test", "three");
    admin.ok("skep git resume; skep git logs -f");
    shop.serves("shop.test", "four");
}

fn hostile_pushes(shop: &Shop<'_>) {
    let admin = shop.on(2);
    let private = shop.cluster.host(1).dir().join("private");
    std::fs::write(&private, "STOLEN=hunter2").unwrap();
    let (private, repository) = (private.display(), shop.cluster.host(4).dir().join("git/shop.git"));
    let submodule = format!("git -c protocol.file.allow=always submodule -q add {} sub", repository.display());
    for (change, message) in [
        (format!("echo '    env_file: {private}' >>compose.yaml"), "No such file"),
        (format!("ln -sf {private} .env"), "WORD is not set"),
        (format!("echo 'include: [../../..{private}]' >>compose.yaml"), "No such file"),
        ("echo '    volumes: [/etc:/host]' >>compose.yaml".to_owned(), "/etc"),
        ("printf '    secrets: [a]\\nsecrets: {a: {x-command: id}}' >>compose.yaml".to_owned(), "runs no commands"),
        (submodule, "cannot get its submodules"),
    ] {
        shop.push("hostile", &change);
        admin.fails("skep git check; skep git logs -f", message);
        shop.clone.ok("git reset -q --hard HEAD~; git clean -qffd");
    }
}

fn preview_of_a_branch(shop: &Shop<'_>) {
    let admin = shop.on(2);
    admin.ok("skep preview settings --domain preview.test; git checkout -qb 'feature/$(id)'");
    shop.push("draft", "");
    shop.clone.ok("git push -q origin HEAD:refs/pull/7/head HEAD:refs/heads/other");
    admin.ok("skep git check; skep git logs -f --branch 'feature/$(id)'");
    shop.clone.prints("curl -s -H Host:feature-id.preview.test 127.0.0.1/greeting", "hello preview");
    assert_eq!(admin.ok("skep preview ls --format '{{.Name}}'"), "feature-id\n");

    // A branch cannot open the values of production.
    shop.push("curious", "cp .env .env.preview");
    admin.fails("skep git check; skep git logs -f --branch 'feature/$(id)'", "not for the previews of shop");

    admin.ok("git checkout -q main; git push -q origin ':feature/$(id)'; skep git check");
    admin.awaits("skep preview ls --format '{{.Name}}' | wc -l", "0");
}

fn revoked_key_and_https(shop: &Shop<'_>) {
    let admin = shop.on(2);
    shop.server.write("keys", "");
    admin.fails("skep git check", "does not accept the deploy key");
    admin.prints("skep why", "Cannot read the repository of shop");

    shop.push("five", "");
    let add = format!(
        "skep git add --yes -p shop https://{}:8443/old-name.git --ca-file ../git/cert.pem",
        shop.cluster.host(4).addr()
    );
    admin.prints(&format!("echo wrong | {add} --token-file -"), "has refused the login");
    admin.ok(&format!("echo open-sesame | {add} --token-file -; skep git logs -f"));
    shop.serves("shop.test", "five");
}

fn lost_build_node(shop: &Shop<'_>) {
    let leader = shop.cluster.leader(1);
    let (admin, builder) = (shop.on(leader), leader % 3 + 1);
    admin.ok(&format!("skep settings --build-nodes n{builder}"));
    shop.push("moved", "echo 'echo linking; sleep 5' >build.sh");
    admin.awaits("skep git check; skep git logs", "linking");
    shop.cluster.host(builder).power().cut();
    admin.ok("skep settings --build-nodes n4");
    admin.awaits("skep git ls", "at attempt 2");
    shop.serves("shop.test", "moved");
    shop.cluster.host(builder).reconnect();
    shop.cluster.host(builder).start_daemon_with_slow_elections();
}

fn lost_leader(shop: &Shop<'_>) {
    let leader = shop.cluster.leader(1);
    let admin = shop.on(leader % 3 + 1);
    shop.push("six", "echo 'echo compiling; sleep 8' >build.sh");
    admin.awaits("skep git check; skep git logs", "compiling");
    shop.cluster.host(leader).power().cut();
    admin.awaits("skep git ls", "at attempt 2");
    shop.serves("shop.test", "six");
}
