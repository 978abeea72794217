//! The tour of `skep demo`: a deployment, a service on three hosts, a bad release, a lost leader and the
//! dashboard.

use std::io::{IsTerminal as _, Write as _};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use skep_api_types::managed_volume::ManagedVolumeList;
use skep_model::managed_volume::CopyState;

use super::hosts::DemoHost::{Demo1, Demo2, Demo3};
use super::hosts::{DOMAIN, DemoCluster, DemoHost, project_dir};
use super::machine;
use super::visitor::{Load, LoadResult, Visitor, get_page};
use crate::client::Client;
use crate::commands::volume::copies::VOLUMES_PATH;
use crate::output::{print_line, print_prose};

const COMPOSE_FILE: &str = include_str!("compose.yaml");
/// An override file with which the service `web` exits at once.
const MISTAKE: &str = "services:\n  web:\n    command: serve --prot 8000\n";
const NOTE: &str = "Order more honey";
/// The port at which each host publishes its own task of the service `hello`.
const HELLO_PORT: u16 = 8080;
/// Maximum time to wait until the cluster has done one thing.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The pause before each part, in which a person reads the end of the previous one.
const READING_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn run(cluster: &DemoCluster) -> anyhow::Result<()> {
    print_title("1. A Compose file, with a domain and a volume")?;
    write_and_show("compose.yaml", COMPOSE_FILE)?;
    ensure!(show(Demo1, "up")?, "the deployment failed");
    let visitor = Visitor::new()?;
    visitor.send(cluster, Demo1, "POST /notes", NOTE)?;
    let written_at = SystemTime::now();
    print_prose(&format!("\nA visitor has saved the note {NOTE:?} at https://{DOMAIN}/notes."))?;

    print_title("2. Two more hosts join with a token, and run a service with a secret and a config")?;
    join_hosts()?;
    run_service(cluster)?;
    print_prose("\nThe shop can use the new hosts, too.")?;
    ensure!(show(Demo1, "rebalance")?, "the tasks did not move");

    print_title("3. A release with a mistake, while a visitor keeps loading the page")?;
    write_and_show("compose.override.yaml", MISTAKE)?;
    let load = Load::start(cluster, visitor.clone())?;
    let has_succeeded = show(Demo1, "up")?;
    let LoadResult { sent, failed } = load.stop()?;
    ensure!(!has_succeeded, "the bad release has succeeded");
    print_prose(&format!("\nThe visitor sent {sent} requests, and {failed} of them failed."))?;

    wait_until("the standby copy has the note", || has_standby_copy_after(written_at))?;
    print_title("4. demo1 is lost. It leads the cluster, and has the volume")?;
    lose_first_host(cluster, &visitor)?;

    // A script has nobody to look at the dashboard.
    if std::io::stdin().is_terminal() && std::io::stdout().is_terminal() {
        print_title("5. The dashboard shows the lost host, the releases and the logs")?;
        // Ctrl-C ends both this command and the demo.
        show(Demo2, &machine::dashboard_command())?;
    }
    Ok(())
}

fn join_hosts() -> anyhow::Result<()> {
    Demo1.output(&["init"])?;
    let command = ["swarm", "join-token", "--quiet", "manager"];
    print_command(&format!("skep {}", command.join(" ")))?;
    let token = Demo1.output(&command)?;
    let token = token.trim();
    print_line(token)?;

    for host in [Demo2, Demo3] {
        let address = Demo1.address().to_string();
        print_command(&format!("skep join {token} {address}    # on {host}"))?;
        host.output(&["join", token, &address])?;
        host.await_ready()?;
    }
    Ok(())
}

/// Creates, scales and updates a service with Swarm's commands, and asks each host what its task sees.
fn run_service(cluster: &DemoCluster) -> anyhow::Result<()> {
    let run = |command: &str| {
        ensure!(show(Demo1, command)?, "'skep {command}' failed");
        Ok(())
    };
    print_line("")?;
    show_creation("secret", "password", "honeycomb")?;
    show_creation("config", "english", "Hello")?;
    run(&format!(
        "service create --quiet --name hello --hostname {{{{.Node.Hostname}}}} --update-monitor 1s \\\n    \
         --secret password --config source=english,target=/greeting \\\n    \
         --publish mode=host,published={HELLO_PORT},target=8000 skep/whoami show /greeting /run/secrets/password"
    ))?;
    run("service scale --quiet hello=3")?;
    show_answers(cluster, "Hello")?;

    print_line("")?;
    show_creation("config", "french", "Bonjour")?;
    run("service update --quiet --config-rm english --config-add source=french,target=/greeting hello")?;
    show_answers(cluster, "Bonjour")?;
    run("service rm hello")
}

/// Prints and runs the command that creates a secret or a config. Does not print the new ID.
fn show_creation(kind: &str, name: &str, content: &str) -> anyhow::Result<()> {
    print_command(&format!("echo {content} | skep {kind} create {name} - >/dev/null"))?;
    let mut command = Demo1.command()?;
    let mut child = command.args([kind, "create", name, "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    writeln!(child.stdin.take().expect("standard input is a pipe"), "{content}")?;
    ensure!(child.wait()?.success(), "cannot create the {kind} {name}");
    Ok(())
}

/// Prints the answer of each host's task. Fails unless it comes from that host, and has the greeting.
fn show_answers(cluster: &DemoCluster, greeting: &str) -> anyhow::Result<()> {
    for host in DemoHost::ALL {
        print_command(&format!("curl {}:{HELLO_PORT}", host.address()))?;
        // A task runs a moment before it listens.
        let mut answer = String::new();
        wait_until(&format!("{host} answers"), || {
            answer = get_page(cluster, host, HELLO_PORT).unwrap_or_default();
            Ok(!answer.is_empty())
        })?;
        print_line(answer.trim_end())?;
        ensure!(answer.starts_with(&host.to_string()) && answer.contains(greeting), "{host} gave the wrong answer");
    }
    Ok(())
}

fn lose_first_host(cluster: &DemoCluster, visitor: &Visitor) -> anyhow::Result<()> {
    Demo1.set_connected(false)?;
    let start = Instant::now();
    let change = ["node", "update", "--label-add", "demo=true", "demo2"];
    wait_until("another manager leads", || Ok(Demo2.output(&change).is_ok()))?;
    print_prose(&format!("After {:.1} s, another manager leads and accepts changes.", start.elapsed().as_secs_f64()))?;

    print_prose("The standby copy takes over as soon as demo1 cannot be writing any more …")?;
    let has_note = || visitor.send(cluster, Demo2, "GET /notes", "").is_ok_and(|notes| notes.contains(NOTE));
    wait_until("the note is back", || Ok(has_note()))?;
    print_prose(&format!("After {:.0} s, the visitor reads {NOTE:?} again.\n", start.elapsed().as_secs_f64()))?;
    show(Demo2, "status").map(drop)
}

fn has_standby_copy_after(time: SystemTime) -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let list: ManagedVolumeList = runtime.block_on(Client::for_host(&Demo1.socket())?.get(VOLUMES_PATH))?;
    let nanos = i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH)?.as_nanos())?;
    let mut copies = list.volumes.iter().flat_map(|volume| volume.copies_in(CopyState::Standby));
    Ok(copies.any(|copy| copy.data_time.is_some_and(|copied| copied.as_nanos() > nanos)))
}

fn print_title(title: &str) -> anyhow::Result<()> {
    if std::io::stdout().is_terminal() {
        std::thread::sleep(READING_TIME);
    }
    print_line(&format!("\n{}\n", console::style(title).bold().cyan()))
}

fn print_command(command: &str) -> anyhow::Result<()> {
    print_line(&console::style(format!("$ {command}")).bold().to_string())
}

fn write_and_show(name: &str, text: &str) -> anyhow::Result<()> {
    std::fs::write(project_dir().join(name), text).with_context(|| format!("cannot write {name}"))?;
    print_command(&format!("cat {name}"))?;
    print_line(text)
}

/// Prints a `skep` command, and runs it on `host`. Returns whether it has succeeded. As in a shell, a backslash
/// continues the line.
fn show(host: DemoHost, command: &str) -> anyhow::Result<bool> {
    print_command(&format!("skep {command}"))?;
    Ok(host.command()?.args(command.split_whitespace().filter(|&word| word != "\\")).status()?.success())
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < machine::timeout(WAIT_TIMEOUT), "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
