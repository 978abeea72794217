//! Measures a rehearsal against its unavoidable parts: a restore and the migration.

use skep_chaos_tests::TestCluster;

use crate::results::{SKEP, record_time};
use crate::volumes::{COMPOSE, shell};

const MIGRATION: &str = "CREATE INDEX ON pgbench_accounts (abalance)";
/// The services next to the database.
const CLIENTS: &str = r#"
services:
  migrate:
    image: postgres
    command: [psql, -h, db, -c, "${SQL:-SELECT 1}"]
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  web:
    image: postgres
    init: true
    command: sleep 99999
    healthcheck: {test: [CMD, psql, -h, db, -c, SELECT 1], interval: 30s, start_period: 1m, start_interval: 100ms}
    depends_on: {migrate: {condition: service_completed_successfully}}
"#;

pub(crate) fn rehearsal() {
    for (size, pgbench_scale) in [("1 GB", 68), ("10 GB", 680)] {
        let cluster = TestCluster::swarm(1, 1);
        let host = cluster.host(1);
        host.import_postgres();
        shell(host, &format!("cat >compose.yaml <<'END'\n{COMPOSE}END"));
        shell(host, &format!("cat >compose.override.yaml <<'END'\n{CLIENTS}END\n$SKEP up"));
        shell(
            host,
            &format!("$SKEP exec db pgbench -iq -I dtGvp -s {pgbench_scale}; $SKEP exec db psql -c CHECKPOINT"),
        );
        shell(host, "$SKEP backup init $PWD/backups; $SKEP backup now; sync");

        let (rehearsal, output) = shell(host, &format!("SQL='{MIGRATION}' $SKEP plan --rehearse 2>&1"));
        print!("{output}");
        shell(host, "while $SKEP volume ls -q | grep -qvx bench_data; do sleep 1; done; sync");
        let (restore, _) = shell(host, "$SKEP restore --yes bench_data --from backup");
        let (migration, _) = shell(host, &format!("$SKEP exec db psql -c '{MIGRATION}'"));
        println!("restore {restore:.1?}, migration {migration:.1?}");

        let what = format!("database of {size}: rehearsal");
        record_time(&what, SKEP, rehearsal);
        record_time(&what, "restore and migration", restore + migration);
    }
}
