//! The faults of the control group. Each lasts for a fixed time, which is the same for all setups.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::client::Client;
use super::setups::{Database, Setup, Shop};
use crate::shop::terminal;

pub(super) const FAULT_DURATION: Duration = Duration::from_secs(30);
const FREEZE_DURATION: Duration = Duration::from_secs(10);
/// The delay in `start-db`.
const RECOVERY_DURATION: Duration = Duration::from_secs(40);
/// The large photos need 30 s to fill this space.
const FREE_SPACE_MIB: u32 = 360;
/// The time from the first large photo until an operator frees space, 15 s after the disk is full.
const OPERATOR_DELAY: Duration = Duration::from_secs(45);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Link,
    Freeze,
    Health,
    Reboot,
    Daemon,
    Disk,
    Manager,
    Crash,
}

impl Fault {
    pub(super) const ALL: [Self; 8] =
        [Self::Link, Self::Freeze, Self::Health, Self::Reboot, Self::Daemon, Self::Disk, Self::Manager, Self::Crash];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Freeze => "freeze",
            Self::Health => "health",
            Self::Reboot => "reboot",
            Self::Daemon => "daemon",
            Self::Disk => "disk",
            Self::Manager => "manager",
            Self::Crash => "crash",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Link => "the database's link to the leader breaks for 30 s",
            Self::Freeze => "the database freezes for 10 s",
            Self::Health => "its health check fails for 30 s",
            Self::Reboot => "its host reboots cleanly, and is off for 30 s",
            Self::Daemon => "the daemon of its host stops for 30 s",
            Self::Disk => "photos outside of a volume fill the disk",
            Self::Manager => "it crashes while the daemon of host 1 stops for 30 s",
            Self::Crash => "it crashes, and needs 40 s to recover",
        }
    }

    /// Causes the fault, and returns when it has ended.
    pub(super) fn inflict(self, shop: &Shop, client: &Client, database: &Database) {
        let volume = database.volume.display();
        match self {
            Self::Link => break_link(shop, database),
            Self::Freeze => {
                // Each order needs the main process, which accepts the connections.
                database.signal(Signal::SIGSTOP);
                sleep(FREEZE_DURATION);
                database.signal(Signal::SIGCONT);
            }
            Self::Health => {
                let seconds = FAULT_DURATION.as_secs();
                terminal(database.host).ok(&format!("echo $(($(date +%s) + {seconds})) >{volume}/sick-until"));
                sleep(FAULT_DURATION);
            }
            Self::Reboot => {
                shop.shut_down(database);
                sleep(FAULT_DURATION);
                shop.boot(database.host);
            }
            Self::Daemon => {
                shop.stop_daemon(database.host);
                sleep(FAULT_DURATION);
                shop.start_daemon(database.host);
            }
            Self::Disk => fill_disk(shop, client),
            Self::Manager => {
                // Host 1 has the only daemon, the only manager of two nodes, or one of three managers.
                shop.stop_daemon(shop.host(1));
                database.signal(Signal::SIGKILL);
                sleep(FAULT_DURATION);
                shop.start_daemon(shop.host(1));
            }
            Self::Crash => {
                terminal(database.host).ok(&format!("touch {volume}/slow"));
                database.signal(Signal::SIGKILL);
                sleep(RECOVERY_DURATION);
            }
        }
    }
}

fn break_link(shop: &Shop, database: &Database) {
    let packets = match shop.setup {
        // With one host, there is no link to break.
        Setup::Compose | Setup::OneNode => return,
        // The only link also carries the orders, so only the connection to the manager breaks.
        Setup::TwoNodes => "tcp sport 2377".to_owned(),
        Setup::ThreeNodes => {
            let other = if database.host.name() == shop.host(2).name() { 3 } else { 2 };
            format!("ip saddr {}", shop.host(other).addr())
        }
    };
    let shell = terminal(database.host);
    shell.ok(&format!(
        "nft 'table ip fault {{ chain in {{ type filter hook prerouting priority -400; {packets} drop; }}; }}'"
    ));
    sleep(FAULT_DURATION);
    shell.ok("nft delete table ip fault");
}

fn fill_disk(shop: &Shop, client: &Client) {
    let disk = shop.data(shop.host(1)).display().to_string();
    let shell = terminal(shop.host(1));
    shell.ok(&format!(
        "free=$(df --block-size 1M --output=avail {disk} | tail -1)
         fallocate --length $((free - {FREE_SPACE_MIB}))M {disk}/large-file"
    ));
    client.set_large_photos(true);
    sleep(OPERATOR_DELAY);
    client.set_large_photos(false);
    shell.ok(&format!("rm {disk}/large-file"));
}
