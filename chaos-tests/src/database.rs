//! PostgreSQL and an S3 server for the tests and the benchmark of volumes.

use std::path::PathBuf;
use std::process::Command;

use crate::{Host, LIMIT, repository, wait_until};

/// Copies PostgreSQL and its libraries from the archive `$1` to the directory `$2`.
const INSTALL: &str = r#"
all=$2.all; mkdir "$all"; cd "$all"
tar -xf "$1" --exclude='*python*' --wildcards './lib*' './usr/lib*' ./usr/share/postgresql
pg=/usr/lib/postgresql/15
programs=$(for name in initdb pg_amcheck pg_isready pgbench postgres psql; do echo $pg/bin/$name; done)
loader=$(grep -aom 1 '/lib[0-9]*/ld-linux[-a-z0-9_]*.so.[0-9]' .$pg/bin/psql)
libraries=$(for program in $programs; do chroot . $loader --list $program; done | sed -n 's/.*=> \([^ ]*\).*/\1/p')
for file in $programs $libraries $pg/lib/amcheck.so $pg/lib/dict_snowball.so $pg/lib/plpgsql.so; do
    [ -e "$2$file" ] || install -D ".$file" "$2$file"
done
install -D "$(find usr/lib lib/ -type f -name "$(basename $loader)" | head -n 1)" "$2$loader"
mkdir -p "$2/usr/share/zoneinfo"; mv usr/share/postgresql "$2/usr/share/"
cd "$2"; rm -r "$all"; chmod 1777 tmp; install -d -o 1000 -m 700 data
cat >bin/start <<'END'
#!/bin/sh -e
if [ ! -e /data/ready ]; then
    rm -rf /data/pg
    initdb --data-checksums --wal-segsize 1 --no-sync --auth trust --username postgres
    echo "host all all all trust" >>/data/pg/pg_hba.conf
    touch /data/ready
fi
exec postgres -c listen_addresses='*' -c unix_socket_directories=/tmp -c min_wal_size=2MB "$@"
END
chmod 755 bin/start
"#;
/// The port of the S3 server.
const S3_PORT: &str = "9000";

impl Host {
    /// Imports the small image `postgres`, with busybox. Its data is in `/data`, and it trusts all clients.
    pub fn import_postgres(&self) {
        let settings = [
            "ENV PATH=/usr/lib/postgresql/15/bin:/bin PGDATA=/data/pg PGHOST=127.0.0.1 PGUSER=postgres TZ=UTC",
            "USER web",
            "STOPSIGNAL SIGINT",
            r#"CMD ["start"]"#,
        ];
        self.import("postgres", &settings, |root| {
            let installed = Command::new("sh").args(["-ec", INSTALL, "sh"]).arg(debian_archive()).arg(root).status();
            assert!(installed.is_ok_and(|status| status.success()), "cannot install PostgreSQL");
        });
    }

    /// Starts moto, an S3 server that keeps its data in memory. Returns its URL.
    #[must_use]
    pub fn start_s3_server(&self) -> String {
        let server = repository().join("target/moto/bin/moto_server");
        // The last argument of Python lets the cluster find and kill the process.
        let marker = format!("-Xhost={}/", self.dir().display());
        let python = server.with_file_name("python").display().to_string();
        self.spawn(&python, &[&marker, &server.display().to_string(), "-H", self.addr(), "-p", S3_PORT]);
        let url = format!("http://{}:{S3_PORT}", self.addr());
        wait_until("the S3 server answers", LIMIT, || {
            let answer = self.exec("curl", &["-fsS", "--noproxy", "*", &url]);
            (answer.success, answer.stderr)
        });
        url
    }
}

/// Returns the archive with the packages of the small examples. The first call downloads them from Debian.
pub(crate) fn debian_archive() -> PathBuf {
    debian_archive_of("preinstalled")
}

/// Returns the archive that `scripts/debian-image` creates for `kind`.
pub(crate) fn debian_archive_of(kind: &str) -> PathBuf {
    let output = Command::new(repository().join("scripts/debian-image")).arg(kind).output();
    let output = output.expect("the repository has the script");
    assert!(output.status.success(), "cannot create the image: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().into()
}
