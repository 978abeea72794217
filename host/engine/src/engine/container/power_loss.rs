//! Simulates power cuts at every point in the life of a container's record. The record also holds
//! the container's addresses, from which the engine restores the address leases.

use std::net::Ipv4Addr;

use skep_power_loss::{Cuts, check_power_cuts};

use super::*;
use crate::container::cgroup::Cgroup;
use crate::container::config::StorageDriver;
use crate::container::health::HealthStatus;

/// The engine syncs changes of the state only for containers with a restart policy.
const CONTAINERS: [(&str, RestartPolicy); 2] = [("plain", RestartPolicy::No), ("restarting", RestartPolicy::Always)];
const STARTS: u8 = 3;

/// Returns a container's directories. Only the data directory survives a power cut.
fn dirs(directory: &Path, id: &str) -> ContainerDirs {
    let data = directory.join("containers").join(id);
    let run = data.join("no-run-dir");
    let mount_dir = data.join("no-mount-dir");
    ContainerDirs {
        data,
        run,
        mount_dir,
        remap: None,
        closing: Default::default(),
        storage: StorageDriver::Overlay2.open(directory),
    }
}

fn running_at(address: Ipv4Addr) -> ContainerState {
    ContainerState::Running(RunningState {
        pid: 0,
        shim_pid: 0,
        shim_start_ticks: 0,
        started_at: Timestamp::NEVER,
        address,
        endpoints: Vec::new(),
        forward_address: None,
        ports: Vec::new(),
        health: HealthStatus::default(),
        paused: false,
        cgroup: Cgroup::default(),
        has_exited: false,
    })
}

/// Creates, starts, renames and removes containers. Does nothing unless the test below starts it.
#[test]
fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    for (id, restart) in CONTAINERS {
        let record = ContainerRecord {
            config: ContainerConfig { name: "0".into(), restart, ..ContainerConfig::default() },
            layers: Vec::new(),
            created: Timestamp::NEVER,
            state: ContainerState::Created,
            stopped_by_user: false,
            restarts: 0,
        };
        let container = Container::from_record(id.into(), dirs(&writer.directory, id), record);
        container.dirs.create_data_dir().unwrap();
        container.save().unwrap();
        println!("\n{id} named 0");
        for number in 1..=STARTS {
            container.state.send_replace(running_at(Ipv4Addr::new(10, 0, 0, number)));
            container.save_state().unwrap();
            println!("{id} started {number}");
            Arc::make_mut(&mut container.config.lock()).name = number.to_string();
            container.save().unwrap();
            println!("{id} named {number}");
        }
        println!("{id} removing 1");
        container.remove_dirs().unwrap();
        println!("{id} removed 1");
    }
}

fn check(directory: &Path, output: &[String]) {
    for (id, restart) in CONTAINERS {
        let last = |word: &str| {
            output.iter().rev().find_map(|line| line.strip_prefix(&format!("{id} {word} "))?.parse::<u8>().ok())
        };
        let dirs = dirs(directory, id);
        let found = ContainerRecord::read(&dirs.data, &dirs.run);
        if last("removed").is_some() {
            assert!(found.unwrap().is_none(), "the removed container {id} is back");
        } else if let (Some(name), None) = (last("named"), last("removing")) {
            let record = found.expect("the record is readable").expect("the container exists");
            assert!(record.config.name.parse::<u8>().unwrap() >= name, "{id} has an old name");
            if let Some(started) = last("started").filter(|_| restart != RestartPolicy::No) {
                let ContainerState::Running(running) = record.state else { panic!("{id} is not running") };
                assert!(running.address.octets()[3] >= started, "{id} has an old address");
            }
        }
    }
}

#[test]
fn power_cut_undoes_no_creation_change_or_removal_of_a_container() {
    check_power_cuts("engine::container::power_loss::writer", Cuts { runs: 1, states: 10, at_least: 500 }, check);
}
